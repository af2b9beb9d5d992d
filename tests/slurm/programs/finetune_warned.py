"""jobs/finetune.py OUT ..., waiting for a warning in its first start.

The start that finishes then trains again in OUT/straight, saving at the same steps without a stop.
"""

import os
import sys
import time
from pathlib import Path

from transformers import TrainerCallback

from mpitrain.utils.request_files import POLL_SECONDS

sys.path.insert(0, str(Path(__file__).resolve().parents[3] / "jobs"))
import finetune  # noqa: E402

out, options = Path(sys.argv[1]), sys.argv[2:]
train = finetune.train


class Wait(TrainerCallback):
    """Waits in the second step of the run until the request to stop is in the run directory."""

    def on_train_begin(self, args, state, control, **kwargs):
        self.step = state.global_step + 2
        self.start = int(os.environ.get("SLURM_RESTART_COUNT", 0))

    def on_step_end(self, args, state, control, **kwargs):
        if self.start == 0 and state.global_step == self.step:
            (out / "waiting").touch()
            while not (out / "stop").exists():
                time.sleep(0.1)
            time.sleep(POLL_SECONDS)  # the file is read no more often

    def on_save(self, args, state, control, **kwargs):
        (out / f"saved.{state.global_step}").touch()


class SaveAgain(TrainerCallback):
    def on_step_end(self, args, state, control, **kwargs):
        control.should_save = (out / f"saved.{state.global_step}").exists()


if __name__ == "__main__":  # the loader workers import this file
    for callback, folder in (Wait, out), (SaveAgain, out / "straight"):

        def train_with_callback(trainer, callback=callback, **method):
            trainer.add_callback(callback)
            trainer.args.dataloader_num_workers = 1
            return train(trainer, **method | {"resume_from_checkpoint": None})  # as in TRL

        finetune.train = train_with_callback
        finetune.main([*options, f"--out={folder}"])
