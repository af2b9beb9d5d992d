"""The README's training loop, jobs/examples/loop.py, shortened or slowed down for tests."""

from pathlib import Path

LOOP = (Path(__file__).resolve().parents[2] / "jobs" / "examples" / "loop.py").read_text()
# 200 steps, which are slow until the file `fast` exists.
PACED = """
import os, pathlib, time
calls = []
def loss_of(output, target):
    calls.append(1)
    if len(calls) == 2 and comm.rank == 0:
        with open("starts", "a") as file:
            print(step - 1, file=file)
    time.sleep(0 if os.path.exists("fast") else 0.6)
    return torch.nn.functional.mse_loss(output, target)
"""
# Workers for training and validation. The latter exist, idle, from before the first step.
WORKERS = """batch_sampler=sampler, num_workers=1, multiprocessing_context="fork")
options = {"num_workers": 1, "persistent_workers": True, "multiprocessing_context": "fork"}
validation = DataLoader(dataset, 640, **options)
assert len(list(validation)) == 2"""
RESULT = """
assert len(list(validation)) == 2
if comm.rank == 0:
    weights = torch.nn.utils.parameters_to_vector(model.parameters())
    pathlib.Path("result").write_bytes(weights.detach().cpu().numpy().tobytes())
"""


def replace_once(source, old, new):
    assert source.count(old) == 1, f"loop.py must contain {old!r} once"
    return source.replace(old, new)


def program(samples):
    """Return loop.py with a dataset of so many samples."""
    return replace_once(LOOP, "SAMPLES = 128_000", f"SAMPLES = {samples}")


def paced(call="mt.should_stop()"):
    """Return the loop, asking by `call`. A start adds its step to `starts`; the end, `result`."""
    source = replace_once(program(1280), "model = Model()", PACED + "model = Model()")
    source = replace_once(source, "batch_sampler=sampler)", WORKERS)
    return replace_once(source, "mt.should_stop()", call) + RESULT
