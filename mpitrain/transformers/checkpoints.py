"""Finds, checks and marks the checkpoints in a Trainer's `output_dir`.

Trainer itself writes our state into every checkpoint, under the key "mpitrain": the method's in
`optimizer.pt`, and a record among the `stateful_callbacks` of `trainer_state.json`, its last file.

    start       counts the starts in this directory; unlike file times, it survives a copy
    experiment  see `checkpoint.experiment`
    length      `max_steps` and `num_train_epochs`
    callbacks   those that may have stopped the run early
    ended       whether the run has ended here
    epoch_ended whether the next step begins an epoch; older releases lack it
    restarts    the job's `launch.restart_counts`; older releases lack it, and `call`
    call        how many runs the process had finished in this directory
    settings    the `Hyperparameters.record` of the optimizer and scheduler; 0.5.0 lacks it
    checked     the step at which the state held no NaN. Plain Trainer copies a record into its
                later checkpoints, so a flag would not do. Without it, a resume reads the tensors

With FSDP2 the method's state is sharded. All ranks write it to the checkpoint's folder `mpitrain`,
in the format of `Checkpoints`, while Trainer saves the optimizer.

`_final` holds the model and the state with which `train` returned. Its record also has `metrics`,
and `after`: the start and step of the newest checkpoint at that time.
"""

from __future__ import annotations

import json
import os
import pickle
import re
import shutil
import sys
import warnings
import zipfile
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import torch
import torch.distributed.checkpoint as dcp
from accelerate.utils import save_fsdp_model
from safetensors import SafetensorError, safe_open
from transformers import Trainer

from mpitrain.checkpoint.adapter_nan import OPTIMIZER_STATE, find_saved_nan, holds_nan
from mpitrain.checkpoint.agree import on_root
from mpitrain.checkpoint.checkpoints import Checkpoints
from mpitrain.checkpoint.contents import rng
from mpitrain.comm.process_group import comm_of
from mpitrain.errors import SaveFailed
from mpitrain.utils import filesystem
from mpitrain.utils.log import get_logger

LOG = get_logger(__name__)
TRAINER_STATE = "trainer_state.json"
OPTIMIZER = "optimizer.pt"
TORCH_FILES = [OPTIMIZER, "scheduler.pt", "scaler.pt", "rng_state*.pth", "pytorch_model*.bin"]
TORCH_FILES += ["optimizer.bin"]  # of FSDP
KEY = "mpitrain"
FINAL = "_final"  # Trainer neither rotates nor uploads a folder of this name


class Saved(NamedTuple):
    """A checkpoint. They sort in the order in which they were written."""

    start: int
    step: int
    folder: Path
    epoch: float
    best: str  # the name of the best checkpoint's folder, or ''
    record: dict[str, Any]  # empty if plain Trainer or an older release wrote it
    stream_steps: int  # its `max_steps` if its data had no length, else 0


def read(folder: Path) -> Saved:
    state = json.loads((folder / TRAINER_STATE).read_bytes())
    record = (state.get("stateful_callbacks") or {}).get(KEY, {})
    is_stream = state.get("num_train_epochs") == sys.maxsize
    return Saved(
        start=record.get("start", 0),
        step=state["global_step"],
        folder=folder,
        epoch=state["epoch"] or 0,
        best=Path(state["best_model_checkpoint"] or "").name,
        record=record,
        stream_steps=state["max_steps"] if is_stream else 0,
    )


def find_all(output_dir: Path, quiet: bool = False) -> list[Saved]:
    """Return the checkpoints whose state can be read, the one written last first."""
    found = []
    for folder in list_folders(output_dir):
        try:
            found.append(read(folder))
        except FileNotFoundError, ValueError:
            if not quiet:
                _log_skipped(folder, find_defect(folder))
    return sorted(found, reverse=True)


def list_folders(output_dir: Path) -> Iterator[Path]:
    if not output_dir.exists():
        return
    for folder in output_dir.iterdir():
        if re.fullmatch(r"checkpoint-\d+", folder.name) and folder.is_dir():
            yield folder


def newest_sound(found: list[Saved], model: torch.nn.Module) -> Saved | None:
    """Return the first complete checkpoint without NaN, and warn about those before it."""
    unfinished = None
    for saved in found:
        folder = saved.folder
        if defect := find_defect(folder):
            _log_skipped(folder, defect)
        elif has_diverged(saved, model):
            continue
        elif saving_marker(folder.parent, saved.step).exists():
            LOG.warning("%r may lack a rank's random state: its save did not finish", str(folder))
            if unfinished is None:
                unfinished = saved
        else:
            return saved
    return unfinished  # better than step 0: Trainer may have deleted the older ones


def has_diverged(saved: Saved, model: torch.nn.Module) -> bool:
    """Return whether a complete checkpoint holds NaN, and warn if so."""
    if saved.record.get("checked") == saved.step:
        return False
    found = _find_nan(saved.folder, model)
    if found:
        LOG.warning("skipping the diverged checkpoint %r: %s holds NaN", str(saved.folder), found)
    return bool(found)


def _find_nan(folder: Path, model: torch.nn.Module) -> str:
    for path in [*folder.glob("model*.safetensors"), *folder.glob("pytorch_model*")]:
        weights = _read_tensors(path)
        if path.is_dir():
            weights = ((name.removeprefix("model."), tensor) for name, tensor in weights)
        if found := find_saved_nan(weights, model):
            return found
    for path in folder.glob("adapter_model.*"):  # PEFT saves what is trained, under other names
        if any(holds_nan(tensor) for _, tensor in _read_tensors(path)):
            return "the adapter"
    for path in folder.glob("optimizer*"):
        if any(holds_nan(value) for name, value in _read_tensors(path) if name != KEY):
            return OPTIMIZER_STATE
    return ""


def _read_tensors(path: Path) -> Iterator[tuple[str, Any]]:
    """Yield the entries of a file, or of FSDP's sharded folder, one at a time."""
    if (path / ".metadata").is_file():
        for name, entry in dcp.FileSystemReader(path).read_metadata().state_dict_metadata.items():
            if isinstance(entry, dcp.TensorStorageMetadata):
                state = {name: torch.empty(entry.size, dtype=entry.properties.dtype)}
                with warnings.catch_warnings():
                    warnings.simplefilter("ignore")  # that one process loads alone
                    dcp.load(state, checkpoint_id=path, no_dist=True)
                yield name, state[name]
    elif path.suffix == ".safetensors":
        with safe_open(path, "pt") as file:
            yield from ((name, file.get_tensor(name)) for name in file.keys())  # noqa: SIM118
    elif path.suffix in (".pt", ".bin"):
        with suppress(pickle.UnpicklingError):  # Trainer's own load says what is wrong
            yield from torch.load(path, map_location="cpu", weights_only=True, mmap=True).items()


def _log_skipped(folder: Path, defect: str) -> None:
    LOG.warning("skipping the incomplete checkpoint %r: %s", str(folder), defect)


def order_for_rotation(found: list[Saved]) -> None:
    """Make `save_total_limit` delete the oldest first, even in a copy.

    Trainer goes by the folders' times, or by their steps if the times are within a second.
    """
    latest = float("inf")
    for saved in found:
        with suppress(OSError):  # another user's folder
            latest = min(latest, saved.folder.stat().st_mtime) - 1
            os.utime(saved.folder, (latest, latest))


def begin_save(output_dir: str, step: int) -> None:
    # An earlier save's file would make this folder look complete while it is overwritten.
    Path(output_dir, f"checkpoint-{step}", TRAINER_STATE).unlink(missing_ok=True)
    shutil.rmtree(Path(output_dir, f"checkpoint-{step}", KEY), ignore_errors=True)
    Path(output_dir).mkdir(parents=True, exist_ok=True)
    filesystem.replace_file(saving_marker(output_dir, step), b"")


def uses_fsdp2(trainer: Trainer) -> bool:
    return getattr(trainer.accelerator, "is_fsdp2", False)  # Accelerate 1.3 lacks it


def save_model(trainer: Trainer, folder: Path) -> None:
    """Replace `folder` by one with the model. Collective."""

    def clear() -> None:
        if trainer.args.should_save:
            (folder / TRAINER_STATE).unlink(missing_ok=True)
            shutil.rmtree(folder, ignore_errors=True)

    if uses_fsdp2(trainer):  # Trainer cannot resume from what its save_model writes
        on_root(comm_of(), clear, SaveFailed)
        plugin = trainer.accelerator.state.fsdp_plugin
        save_fsdp_model(plugin, trainer.accelerator, trainer.model, folder, adapter_only=True)
    else:
        clear()
        trainer.save_model(str(folder), _internal_call=True)  # or it would push to the Hub


def save_final(trainer: Trainer, metrics: dict[str, float]) -> None:
    """Save the result of a run that has ended, which holds no NaN. Collective."""
    folder, state = Path(trainer.args.output_dir, FINAL), trainer.state
    save_model(trainer, folder)
    if trainer.args.should_save:
        after = _position(find_all(folder.parent, quiet=True))
        record = state.stateful_callbacks[KEY]
        record.update(after=after, metrics=dict(metrics), checked=state.global_step)
        state.save_to_json(str(folder / TRAINER_STATE))


def read_final(output_dir: Path, found: list[Saved]) -> Saved | None:
    """Return the result of the last run, unless the newest checkpoint has changed since."""
    if find_defect(output_dir / FINAL):
        return None
    final = read(output_dir / FINAL)
    return final if final.record.get("after") == _position(found) else None


def _position(found: list[Saved]) -> list[int]:
    return [found[0].start, found[0].step] if found else []


def saving_marker(output_dir: str | Path, step: int) -> Path:
    """Return the file that exists until all ranks have saved. Trainer does not wait for them."""
    return Path(output_dir, f".saving-{step}")


def find_defect(checkpoint: Path) -> str:
    """Return why a checkpoint is incomplete, or ''. I/O errors are raised: they are not damage."""
    try:
        json.loads((checkpoint / TRAINER_STATE).read_bytes())
    except FileNotFoundError, NotADirectoryError:
        return f"it has no {TRAINER_STATE}"
    except ValueError:
        return f"its {TRAINER_STATE} is truncated"
    for pattern in TORCH_FILES:  # each rank writes its own RNG state, perhaps after rank 0
        for path in checkpoint.glob(pattern):
            if not _is_whole_archive(path):
                return f"its {path.name} is truncated"
    for path in checkpoint.glob("*.safetensors"):
        if not _is_whole_safetensors(path):
            return f"its {path.name} is truncated"
    return ""


def _is_whole_archive(path: Path) -> bool:
    with path.open("rb") as file:  # given a path, `is_zipfile` would hide an I/O error
        return zipfile.is_zipfile(file)


def _is_whole_safetensors(path: Path) -> bool:
    try:
        safe_open(path, "pt")  # compares the header with the file's size
    except SafetensorError:
        return False
    return True


def read_method_state(checkpoint: Path) -> dict[str, Any] | None:
    """Return the method's state in a checkpoint, without reading the optimizer's tensors."""
    path = Path(checkpoint, OPTIMIZER)
    if not path.exists():
        return None
    return torch.load(path, map_location="cpu", weights_only=True, mmap=True).get(KEY)


def save_sharded_method(method: Any, output_dir: str, step: int) -> None:
    """Save the state of an FSDP2 model's method without gathering it. Collective."""
    with Checkpoints(Path(output_dir, f"checkpoint-{step}", KEY), comm=comm_of()) as store:
        store.save(step, state={"method": method})


def load_sharded_method(method: Any, checkpoint: Path) -> bool:
    """Load what `save_sharded_method` has saved; return whether it was found. Collective."""
    with Checkpoints(checkpoint / KEY, comm=comm_of()) as store, rng.preserved():
        return store.load(state={"method": method}) > 0
