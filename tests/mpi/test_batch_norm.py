"""Sync batch norm against torch's batch norm in one process on the batches of all ranks."""

import copy
import io

import pytest
import torch

from mpitrain.batch_norm import SyncBatchNorm
from mpitrain.errors import UsageError
from mpitrain.optim.optimizer import DistributedOptimizer

pytestmark = pytest.mark.mpi
NORMS = {1: torch.nn.BatchNorm1d, 2: torch.nn.BatchNorm2d, 3: torch.nn.BatchNorm3d}


def batches(comm, dims, uneven=False, dtype=torch.float64, seed=0):
    """Return the inputs of all ranks, for a layer of 3 channels."""
    generator = torch.Generator().manual_seed(seed)
    return [
        (
            2
            + 3
            * torch.randn(
                2 + (rank if uneven else 0),
                3,
                *range(2, 2 + dims),
                generator=generator,
                dtype=torch.float64,
            )
        ).to(dtype)
        for rank in range(comm.size)
    ]


def norm(dims, dtype=torch.float64, **options):
    layer = NORMS[dims](3, dtype=dtype, **options)
    if layer.affine:
        with torch.no_grad():
            layer.weight.copy_(torch.tensor([1.0, -2.0, 0.5]))
            layer.bias.copy_(torch.tensor([0.0, 1.0, 3.0]))
    return layer


@pytest.mark.few(7)
@pytest.mark.parametrize("dims", NORMS)
@pytest.mark.parametrize("uneven", [False, True])
@pytest.mark.parametrize(
    "options",
    [{}, {"affine": False}, {"momentum": None}, {"eps": 0.1}, {"track_running_stats": False}],
    ids=str,
)
def test_output_gradients_and_running_statistics_are_those_of_the_whole_batch(
    comm, dims, uneven, options
):
    oracle = norm(dims, **options)
    layer = SyncBatchNorm.convert(copy.deepcopy(oracle), comm)
    for step in range(3):
        parts = batches(comm, dims, uneven, seed=step)
        whole = torch.cat(parts).requires_grad_()
        y = oracle(whole)
        (y * torch.sin(y)).sum().backward()
        mine = parts[comm.rank].clone().requires_grad_()
        z = layer(mine)
        (z * torch.sin(z)).sum().backward()
        lo = sum(len(part) for part in parts[: comm.rank])
        rows = slice(lo, lo + len(mine))
        torch.testing.assert_close(z, y[rows], rtol=1e-10, atol=1e-12)
        torch.testing.assert_close(mine.grad, whole.grad[rows], rtol=1e-9, atol=1e-11)
    if oracle.affine:
        for p, q in zip(layer.parameters(), oracle.parameters(), strict=True):
            total = comm.all_reduce(p.grad.clone())
            torch.testing.assert_close(total, q.grad, rtol=1e-10, atol=1e-12)
    for (name, b), c in zip(layer.named_buffers(), oracle.buffers(), strict=True):
        torch.testing.assert_close(b, c, rtol=1e-10, atol=1e-12, msg=name)
    layer.eval()
    oracle.eval()
    torch.testing.assert_close(layer(parts[0]), oracle(parts[0]), rtol=1e-10, atol=1e-12)


@pytest.mark.parametrize("dtype, tolerance", [(torch.float32, 1e-5), (torch.bfloat16, 2e-2)])
def test_narrow_dtypes_keep_their_dtype_and_the_accuracy_of_it(comm, dtype, tolerance):
    oracle = norm(2, dtype=torch.float32)
    layer = SyncBatchNorm.convert(copy.deepcopy(oracle), comm)
    parts = batches(comm, 2, dtype=dtype)
    z = layer(parts[comm.rank])
    assert z.dtype == dtype
    y = oracle(torch.cat(parts).float())[2 * comm.rank : 2 * comm.rank + 2]
    torch.testing.assert_close(z.float(), y, rtol=tolerance, atol=tolerance)


class ResNet(torch.nn.Module):
    """A small residual network with batch norms."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(3)
        conv = torch.nn.Conv2d
        self.stem = torch.nn.Sequential(conv(1, 4, 3, padding=1), torch.nn.BatchNorm2d(4))
        self.blocks = torch.nn.ModuleList(
            torch.nn.Sequential(
                conv(4, 4, 3, padding=1, bias=False),
                torch.nn.BatchNorm2d(4),
                torch.nn.ReLU(),
                conv(4, 4, 3, padding=1, bias=False),
                torch.nn.BatchNorm2d(4),
            )
            for _ in range(2)
        )
        self.head = torch.nn.Linear(4, 3)
        self.double()

    def forward(self, x):
        x = self.stem(x).relu()
        for block in self.blocks:
            x = (x + block(x)).relu()
        return self.head(x.mean((2, 3)))


@pytest.mark.few(3)
@pytest.mark.parametrize("schedule", ["at_end", "wait_free", "priority", "dear"])
def test_a_residual_network_trains_as_in_one_process(comm, schedule):
    model, oracle = SyncBatchNorm.convert(ResNet(), comm), ResNet()
    opt = DistributedOptimizer(
        torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9),
        model,
        comm,
        schedule,
        bucket_bytes=700,
    )
    inner = torch.optim.SGD(oracle.parameters(), lr=0.05, momentum=0.9)
    for step in range(6):
        generator = torch.Generator().manual_seed(step)
        x = torch.randn(comm.size * 2, 1, 5, 5, generator=generator, dtype=torch.float64)
        y = torch.randn(comm.size * 2, 3, generator=generator, dtype=torch.float64)
        mine = slice(2 * comm.rank, 2 * comm.rank + 2)
        for net, optimizer, rows in ((model, opt, mine), (oracle, inner, slice(None))):
            optimizer.zero_grad()
            (net(x[rows]) - y[rows]).square().mean().backward()
            optimizer.step()
    for left, right in zip(model.state_dict().values(), oracle.state_dict().values(), strict=True):
        torch.testing.assert_close(left, right, rtol=1e-8, atol=1e-11)


def test_a_rank_without_rows_takes_part(comm):
    layer = SyncBatchNorm.convert(norm(1), comm)
    x = torch.arange(12.0, dtype=torch.float64).view(4, 3)[: 0 if comm.rank else 4]
    z = layer(x.requires_grad_())
    z.sum().backward()
    assert z.shape == x.shape
    torch.testing.assert_close(layer.running_mean, 0.1 * torch.tensor([4.5, 5.5, 6.5]).double())


def test_convert_keeps_the_tensors_and_the_names(comm):
    model = ResNet().eval()
    before, names = dict(model.named_parameters()), list(model.state_dict())
    assert SyncBatchNorm.convert(model, comm) is model
    assert list(model.state_dict()) == names
    assert all(p is before[name] for name, p in model.named_parameters())
    assert not any(isinstance(m, torch.nn.BatchNorm2d) for m in model.modules())
    assert not model.stem[1].training


def test_a_copy_normalises_with_the_same_ranks_and_a_loaded_model_says_what_is_missing(comm):
    model = SyncBatchNorm.convert(norm(1), comm)
    x = batches(comm, 0)[comm.rank].reshape(-1, 3)
    torch.testing.assert_close(copy.deepcopy(model)(x), model(x))
    file = io.BytesIO()
    torch.save(model, file)
    file.seek(0)
    loaded = torch.load(file, weights_only=False)
    assert loaded.eval()(x).shape == x.shape
    if comm.size > 1:
        with pytest.raises(UsageError, match="SyncBatchNorm.convert"):
            loaded.train()(x)
    SyncBatchNorm.convert(loaded, comm).train()(x)


def test_one_value_a_channel_is_refused(comm):
    layer = SyncBatchNorm.convert(norm(1), comm)
    with pytest.raises((UsageError, ValueError)):
        layer(torch.ones(0 if comm.rank else 1, 3, dtype=torch.float64))
