"""What DistributedOptimizer refuses: ranks that differ, options that are wrong; each by name."""

import time

import pytest
import torch
from training import MLP, SCHEDULES, assert_close, batch, part, sgd, usual

from mpitrain.errors import Disagreement, UsageError
from mpitrain.optim.optimizer import DistributedOptimizer

pytestmark = pytest.mark.mpi


def disagreement(comm, build, **options):
    """Build a model and optimizer that differ between ranks; return what every rank is told."""
    begun = time.monotonic()
    with pytest.raises(Disagreement) as caught:
        model, optimizer = build(comm.rank == comm.size - 1)
        DistributedOptimizer(optimizer, model, comm, **options)
    assert time.monotonic() - begun < comm.engine.timeout / 2  # no deadline had to pass
    assert len(set(comm.all_gather_object(str(caught.value)))) == 1
    return str(caught.value)


@pytest.mark.mpi(min_size=2)
def test_a_shape_that_differs_is_named_on_every_rank(comm):
    def build(other):
        model = torch.nn.ModuleDict(
            {"fc": torch.nn.Linear(20, 10), "out": torch.nn.Linear(21 if other else 20, 10)}
        )
        return model, sgd(model.parameters())

    assert disagreement(comm, build) == (
        f"parameter 'out.weight' is (10, 20) on rank 0 and (10, 21) on rank {comm.size - 1}"
    )


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize(
    "build, message",
    [
        (
            lambda other: _linear(dtype=torch.float64 if other else torch.float32),
            "the dtype of parameter 'weight' is float32 on rank 0 and float64 on rank",
        ),
        (
            lambda other: _linear(bias=not other),
            "parameter number 1 is 'bias' of group 0 on rank 0 and missing",
        ),
        (
            lambda other: _linear(lr=0.2 if other else 0.1),
            "lr of parameter group 0 is 0.1 on rank 0 and 0.2 on rank",
        ),
        (
            lambda other: _linear(frozen=other),
            "requires_grad of parameter 'weight' is True on rank 0 and False on rank",
        ),
    ],
    ids=["dtype", "missing", "lr", "frozen"],
)
def test_what_else_differs_is_named(comm, build, message):
    assert disagreement(comm, build).startswith(message)


def _linear(dtype=None, bias=True, lr=0.1, frozen=False):
    model = torch.nn.Linear(4, 3, bias=bias, dtype=dtype)
    model.weight.requires_grad_(not frozen)
    return model, torch.optim.SGD(model.parameters(), lr=lr)


@pytest.mark.mpi(min_size=2)
def test_a_replica_that_drifts_is_found_by_check_every(comm):
    model = MLP()
    opt = DistributedOptimizer(sgd(model.parameters()), model, comm, check_every=2)
    for step in range(3):
        usual(model, opt, step, *part(comm, batch(comm.size, step)))
    with torch.no_grad():
        model[2].bias[5] += 1e-9 * (comm.rank == 1)
    with pytest.raises(Disagreement, match="digest of parameter '2.bias' is .* on rank 1"):
        usual(model, opt, 3, *part(comm, batch(comm.size, 3)))


@pytest.mark.parametrize(
    "options, error, message",
    [
        ({"bucket_bytes": 0}, UsageError, "bucket_bytes=0: .*leave it out for the tuned value"),
        ({"bucket_bytes": None}, UsageError, "bucket_bytes=None: .*leave it out"),
        ({"bucket_bytes": -5}, UsageError, "bucket_bytes=-5: "),
        ({"bucket_bytes": "25MB"}, UsageError, "bucket_bytes='25MB'"),
        ({"bucket_mb": 25}, UsageError, "unknown option 'bucket_mb'; did you mean 'bucket_bytes'"),
        ({"schedule": "waitfree"}, UsageError, "did you mean 'wait_free'"),
        ({"shard_state": True}, UsageError, "shard_state=True: True only with"),
        ({"algorithm": "rings"}, UsageError, "did you mean 'ring'"),
        ({"synchronizer": "bps"}, UsageError, "did you mean 'bsp'"),
        ({"compressor": "topk"}, UsageError, "did you mean 'top_k'"),
        ({"buffers": "average"}, UsageError, "choose one of broadcast, mean, local"),
        ({"check_every": -1}, UsageError, "check_every=-1"),
    ],
)
def test_a_wrong_option_is_refused_with_its_remedy(comm, options, error, message):
    model = MLP()
    with pytest.raises(error, match=message):
        DistributedOptimizer(sgd(model.parameters()), model, comm, **options)


@pytest.mark.parametrize("schedule", SCHEDULES)
def test_a_duplicate_group_is_refused_and_unfreezing_equals_adding(comm, schedule):
    model, oracle = MLP(), MLP()
    opt = DistributedOptimizer(sgd(model.parameters()), model, comm, schedule)
    with pytest.raises(UsageError, match="cannot add parameters.*more than one parameter group"):
        opt.add_param_group({"params": [model[0].bias]})
    inner = sgd([*oracle[2].parameters(), *oracle[4].parameters()])  # plain torch: adds it later
    for net in (model, oracle):
        net[0].requires_grad_(False)
    for step in range(6):
        if step == 3:
            for net in (model, oracle):
                net[0].requires_grad_(True)
            inner.add_param_group({"params": list(oracle[0].parameters())})
        usual(model, opt, step, *part(comm, batch(comm.size, step)))
        usual(oracle, inner, step, *batch(comm.size, step))
    assert_close(model, oracle)


def test_what_is_no_optimizer_or_model_is_refused(comm):
    model = MLP()
    with pytest.raises(UsageError, match="pass a torch.optim.Optimizer"):
        DistributedOptimizer(model.parameters(), model, comm)
    with pytest.raises(UsageError, match="pass the torch.nn.Module"):
        DistributedOptimizer(sgd(model.parameters()), model.parameters(), comm)
    opt = DistributedOptimizer(sgd(model.parameters()), model, comm)
    with pytest.raises(UsageError, match="wrap it once"):
        DistributedOptimizer(opt, model, comm)
    with pytest.raises(UsageError, match="divide='all'.*active"), opt.join(divide="all"):
        pass
