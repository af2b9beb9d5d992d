"""The curves of `mpitrain compare` are those of real ranks."""

import pytest

pytest.importorskip("torch")

import torch  # noqa: E402

from mpitrain.cli.common import method_spec  # noqa: E402
from mpitrain.cli.compare.tasks import Text  # noqa: E402
from mpitrain.cli.compare.train import train_rank, train_ranks  # noqa: E402

pytestmark = pytest.mark.mpi(min_size=2)
STEPS, SEED, RATE = 8, 3, 4e-3


@pytest.mark.few(2)
@pytest.mark.parametrize("method", ["dense", "int8", "local_sgd(every=3, start=2)+top_k"])
def test_the_same_seeds_give_the_same_curve_on_real_ranks(comm, method):
    task, options = Text(2, comm.size, width=16, context=16), method_spec.options(method)
    losses, sent, dense = train_rank(comm, task.model(SEED), task, options, STEPS, SEED, RATE)
    mean = comm.all_reduce(torch.tensor(losses, dtype=torch.float64)) / comm.size
    run = train_ranks(task, options, comm.size, STEPS, SEED, RATE)
    assert (sent, dense) == (run.sent, run.dense)
    torch.testing.assert_close(
        mean * task.scale, torch.tensor(run.losses, dtype=torch.float64), rtol=1e-5, atol=0
    )
