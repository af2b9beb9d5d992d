"""A released manual's loop still works."""

import pytest
from launched import Launch, mpitrain

from mpitrain.runtime.preemption import outcome

BEFORE = """
import sys, time
import torch
import mpitrain as mt
comm = mt.init()
torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer = mt.DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.01), model)
data = [(torch.randn(8, 4), torch.randn(8, 1)) for _ in range(int(sys.argv[2]))]
sampler = mt.Sampler(len(data), 1)
loader = torch.utils.data.DataLoader(data, batch_sampler=sampler)
checkpoints = mt.Checkpoints(sys.argv[1])
"""
# As the released guide printed it.
LOOP = """
parts = dict(model=model, optimizer=optimizer, data=sampler)
step = checkpoints.load(**parts)
ending = mt.Ending(comm, first=step)
for epoch in sampler.epochs(10):
    for _, (x, y) in sampler.batches(loader):
        ending.look()
        optimizer.zero_grad()
        (model(x) - y).square().mean().backward()
        optimizer.step()
        print("stepping", flush=True)
        time.sleep(float(sys.argv[3]))
        step += 1
        if optimizer.save_requested or optimizer.stop_requested:
            with ending.saving(step):
                checkpoints.save(step, **parts)
        if optimizer.stop_requested:
            raise SystemExit(ending.stopped(step))
checkpoints.save(step, **parts)
ending.done()
"""


@pytest.mark.long
def test_a_loop_with_ending_ends_when_all_is_done_and_when_it_is_asked_to(environ, tmp_path):
    script = tmp_path / "train.py"
    script.write_text(BEFORE + LOOP)
    with Launch(1, [str(script)], (tmp_path / "short", 3, 0), (), environ, tmp_path) as launched:
        ended = launched.finish()
    assert ended.code == 0, ended
    assert outcome.read(launched.run_dir).verdict == "done"

    with Launch(
        1, [str(script)], (tmp_path / "out", 3000, 0.02), (), environ, tmp_path
    ) as launched:
        launched.wait_for("stepping")
        mpitrain("jobs", "stop", launched.run_dir, environ=environ, code=0)
        ended = launched.finish()
    assert ended.code == 76, ended
    assert list((tmp_path / "out").glob("step-*.h5"))
