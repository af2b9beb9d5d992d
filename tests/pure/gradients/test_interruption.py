"""A backward that raises on one rank is named, if the ranks go different ways after it."""

import pytest
import torch
from hooked import Net, data, grads, local, mean_of, plain, same, wrap

from mpitrain.comm.threaded import run
from mpitrain.errors import Disagreement


def try_backward(net, rank, fails):
    """Return whether it has raised, which it does after the gradients of the last layer."""

    def allocate(grad):
        if fails:
            raise torch.OutOfMemoryError

    hidden = net.b(net.a(data(rank)))
    hidden.register_hook(allocate)
    try:
        net.c(hidden).sum().backward()
    except torch.OutOfMemoryError:
        return True
    return False


def after_one_step(comm, **options):
    net = Net()
    opt = wrap(net, comm, bucket_bytes=1, **options)
    opt.param_groups[0]["lr"] = 0.0
    plain(net, comm.rank, 0)
    opt.step()
    opt.zero_grad()
    return net, opt


@pytest.mark.parametrize("clears", [True, False])
@pytest.mark.parametrize(
    "options", [{}, {"compressor": "int8"}, {"schedule": "priority"}, {"schedule": "dear"}], ids=str
)
def test_all_ranks_name_the_one_that_repeats_its_backward(options, clears):
    def program(comm):
        net, opt = after_one_step(comm, **options)
        with pytest.raises(Disagreement, match="an exception interrupted the backward of rank 1,"):
            if try_backward(net, comm.rank, fails=comm.rank == 1):
                if clears:
                    opt.zero_grad()
                plain(net, comm.rank, 1)
            opt.step()

    run(3, program)


@pytest.mark.parametrize("action", ["repeat", "step"])
@pytest.mark.parametrize("schedule", ["wait_free", "dear"])
def test_ranks_that_go_the_same_way_train_on(action, schedule):
    def program(comm):
        net, opt = after_one_step(comm, schedule=schedule)
        if action == "repeat" or comm.rank == 1:  # rank 0 learns of it within step()
            try_backward(net, comm.rank, fails=comm.rank == 1)
        if action == "step":
            opt.step()
        for step in 1, 2:
            opt.zero_grad()
            plain(net, comm.rank, step)
            opt.synchronize()
            found = grads(net)
            opt.step()
        return found, opt.gradients.lane.log.count("action after a backward")

    for found, comparisons in run(2, program):
        assert same(found, mean_of([local(rank, plain, 2) for rank in range(2)]))
        assert comparisons == (1 if action == "step" else 2)
