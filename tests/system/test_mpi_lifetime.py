"""Programs that manage MPI themselves, and failures that end its use."""

import pytest

pytestmark = pytest.mark.long


@pytest.fixture
def run(run_launch, tmp_path):
    def run(ranks, text):
        (tmp_path / "program.py").write_text(text)
        return run_launch(ranks, [str(tmp_path / "program.py")])

    return run


@pytest.mark.parametrize("first", ["from mpi4py import MPI", ""])
def test_a_program_may_finalize_mpi(run, first):
    ended = run(
        3,
        first
        + """
import numpy, pytest, mpitrain as mt
x = numpy.ones(100_000)
mt.init().all_reduce(x, async_op=True)
from mpi4py import MPI
MPI.Finalize()
assert (x == 3).all() and not mt.is_initialized()
mt.shutdown()
with pytest.raises(mt.errors.UsageError, match="cannot start again"):
    mt.init()
""",
    )
    assert ended.code == 0, ended


def test_finalize_in_a_finally_block_does_not_hide_the_exception(run):
    ended = run(
        3,
        """
import numpy, mpitrain as mt
from mpi4py import MPI
comm = mt.init()
try:
    if comm.rank == 1:
        raise KeyError("no such sample")
    comm.all_reduce(numpy.ones(1))
finally:
    MPI.Finalize()
""",
    )
    assert ended.code == 1 and "no such sample" in "".join(ended.errors), ended


def test_a_communicator_is_used_or_refused(run):
    ended = run(
        3,
        """
import pytest, torch, torch.distributed as dist, mpitrain as mt, mpitrain.horovod as hvd
from mpi4py import MPI
world = MPI.COMM_WORLD
part, members = world.Split(world.rank % 2), list(range(world.rank % 2, 3, 2))
assert mt.init() is mt.init(world) is mt.init(world.Dup())
for init in (mt.init, hvd.init):
    with pytest.raises(ValueError, match="already initialized on another group"):
        init(part)
mt.shutdown()
with pytest.raises(ValueError, match="contains this rank"):
    mt.init(MPI.COMM_NULL)
with pytest.raises(ValueError, match="among them"):
    hvd.init([(world.rank + 1) % 3])
for init in (lambda: hvd.init(part), lambda: hvd.init(members), lambda: hvd.init(comm=members),
             lambda: hvd.init(part, [hvd.ProcessSet([0])]), lambda: hvd.init(None, part),
             lambda: hvd.init([hvd.ProcessSet([0])], comm=part)):
    init()
    assert hvd.allgather(torch.tensor([world.rank])).tolist() == members
    assert hvd.global_process_set.ranks == list(range(part.size))
    hvd.shutdown()
for _ in range(2):  # mpitrain's own shutdown ends the process sets too
    hvd.init(process_sets=[pair := hvd.ProcessSet([0, 1])])
    assert hvd.allgather(torch.tensor([world.rank])).tolist() == [0, 1, 2]
    assert pair.process_set_id == 1
    mt.shutdown()
assert mt.init(part) is mt.init()
assert len(set(world.allgather(mt.init().engine.witness._page.path))) == 3
dist.init_process_group()
assert (dist.get_rank(), dist.get_world_size()) == (part.rank, part.size)
MPI.Finalize()
dist.destroy_process_group()
""",
    )
    assert ended.code == 0, ended


@pytest.mark.long
@pytest.mark.rare
def test_a_horovod_rank_may_run_a_backward_alone_and_end_late(run):
    ended = run(
        2,
        """
import time, torch, mpitrain as mt, mpitrain.horovod as hvd
comm, model = mt.init(), torch.nn.Linear(2, 1)
hvd.flat.overlap_pays = lambda *_: True  # as between nodes
optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1))
model(torch.ones(2)).backward()
optimizer.step()
comm.engine.timeout = 1.0
if hvd.rank() == 0:
    model(torch.ones(2)).backward()  # launches a bucket that rank 1 knows nothing of
    time.sleep(3)
hvd.shutdown()
model(torch.ones(2)).backward()
""",
    )
    assert ended.code == 0, ended


def test_ddp_names_a_late_rank(run):
    ended = run(
        2,
        """
import datetime, threading, torch, torch.distributed as dist
dist.init_process_group()
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
loss = model(torch.ones(1, 2)).sum()
dist.barrier()
dist.group.WORLD.set_timeout(datetime.timedelta(seconds=2))
if dist.get_rank() == 1:
    threading.Event().wait()
loss.backward()
""",
    )
    errors = "".join(ended.errors)
    assert ended.code and "not arrived: rank 1" in errors and "Pickl" not in errors, ended


def test_running_out_of_communicators_is_explained(run):
    ended = run(
        2,
        """
import contextlib, torch.distributed as dist
dist.init_process_group()
from mpi4py import MPI
held = []
with contextlib.suppress(MPI.Exception):
    while True:
        held.append(MPI.COMM_SELF.Dup())
for comm in held[-12:]:
    comm.Free()
for _ in range(3):
    dist.new_group([0, 1])
""",
    )
    assert ended.code and "destroy_process_group(group)" in "".join(ended.errors), ended
