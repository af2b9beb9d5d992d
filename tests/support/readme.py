"""The README's training loop, jobs/examples/loop.py, shortened or slowed down for tests."""

from pathlib import Path

LOOP = (Path(__file__).resolve().parents[2] / "jobs" / "examples" / "loop.py").read_text()
# The same training without `Run`, for the tests of the calls below it.
LOW_LEVEL = """
sampler = mt.Sampler(len(dataset), batch_size=64 // comm.size)
loader = DataLoader(dataset, batch_sampler=sampler, **workers)
checkpoints = mt.Checkpoints("runs/mine")
step = first_step = checkpoints.load(model=model, optimizer=optimizer, data=sampler)

for epoch in sampler.epochs(10):
    for _, (x, y) in sampler.batches(loader):
        loss = loss_of(model(x.to(comm.device)), y.to(comm.device))
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        step += 1
        if mt.should_stop():
            checkpoints.save(step, model=model, optimizer=optimizer, data=sampler)
            raise SystemExit
checkpoints.save(step, model=model, optimizer=optimizer, data=sampler)
"""
# 200 steps, which are slow until the file `fast` exists. There are workers for training and for
# validation. The latter exist, idle, from before the first step.
PACED = """
import os, pathlib, time
from torch.utils.data import DataLoader
calls = []
def loss_of(output, target):
    calls.append(1)
    if len(calls) == 2 and comm.rank == 0:
        with open("starts", "a") as file:
            print(first_step, file=file)
    time.sleep(0 if os.path.exists("fast") else 0.6)
    return torch.nn.functional.mse_loss(output, target)
workers = {"num_workers": 1, "multiprocessing_context": "fork"}
validation = DataLoader(dataset, 640, persistent_workers=True, **workers)
assert len(list(validation)) == 2
"""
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


def paced():
    """Return loop.py, slowed down. A start adds its step to `starts`; the end writes `result`."""
    source = replace_once(program(1280), "run = mt.Run(", PACED + "run = mt.Run(")
    source = replace_once(source, "for _ in run.", "first_step = run.step\nfor _ in run.")
    return replace_once(source, "global_batch=64", "global_batch=64, **workers") + RESULT


def paced_low_level(call):
    """Return `paced` without `Run`. It asks by `call` whether to stop, and then exits with 0."""
    setup = paced().partition("run = mt.Run(")[0]
    return setup + replace_once(LOW_LEVEL, "mt.should_stop()", call) + RESULT
