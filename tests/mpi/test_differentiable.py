"""Verbs inside a loss: the gradients are those of the same formula in one process.

Each rank computes the loss of its own from its own leaf; the oracle adds the losses up, with the
leaves of all ranks in one graph and plain torch in the place of the verb.
"""

import pytest
import torch

from mpitrain.errors import UsageError

pytestmark = pytest.mark.mpi


def leaf(rank, rows=3):
    generator = torch.Generator().manual_seed(rank)
    values = torch.randint(-2, 3, (rows, 4), generator=generator).double()  # some are equal
    return values.requires_grad_()


def waited(result):
    return result.result()


def combined(op):
    """An all-reduce of what is computed from the leaf, and its formula."""

    def mine(comm, x):
        return comm.all_reduce(x * (comm.rank + 1), op).square().sum() * (comm.rank + 1)

    def formula(xs):
        stack = torch.stack([x * (rank + 1) for rank, x in enumerate(xs)])
        whole = {
            "sum": stack.sum(0),
            "mean": stack.mean(0),
            "max": stack.amax(0),
            "min": stack.amin(0),
        }[op]
        return sum(whole.square().sum() * (rank + 1) for rank in range(len(xs)))

    return mine, formula


def contrast(everyone, x, rank):
    return torch.nn.functional.cross_entropy(
        x @ everyone.flatten(0, -2).t(), torch.arange(len(x)) + rank * len(x)
    )


def fused(comm, x):
    parts = comm.all_reduce([x * 2, x[:1].exp() * 1], async_op=True).result()
    return parts[0].square().sum() + parts[1].pow(3).sum()


def fused_formula(xs):
    return len(xs) * (
        sum(2 * x for x in xs).square().sum() + sum(x[:1].exp() for x in xs).pow(3).sum()
    )


def chunk(comm, x, op="sum"):
    return comm.reduce_scatter((x * 3).view(-1), op).pow(3).sum()


def blocks(comm, x):
    wide = x[:1].expand(comm.size, 4) * torch.arange(1, 5)
    return (comm.all_to_all(wide * (comm.rank + 1)) * x[:1]).square().sum()


def blocks_formula(xs):
    return sum(
        (torch.cat([y[:1] * torch.arange(1, 5) * (rank + 1) for rank, y in enumerate(xs)]) * x[:1])
        .square()
        .sum()
        for x in xs
    )


def part_in_place(comm, x):
    y = x * 2
    comm.all_reduce(y[:, 1])  # a view: the rest is this rank's own
    return y.square().sum()


def part_in_place_formula(xs):
    column = sum(2 * x[:, 1] for x in xs)
    return sum((2 * x[:, [0, 2, 3]]).square().sum() + column.square().sum() for x in xs)


CASES = {
    **{op: combined(op) for op in ("sum", "mean", "max", "min")},
    "all_gather": (
        lambda comm, x: contrast(comm.all_gather(x), x, comm.rank),
        lambda xs: sum(contrast(torch.stack(xs), x, r) for r, x in enumerate(xs)),
    ),
    "all_gather, awaited": (
        lambda comm, x: contrast(waited(comm.all_gather(x, async_op=True)), x, comm.rank),
        lambda xs: sum(contrast(torch.stack(xs), x, r) for r, x in enumerate(xs)),
    ),
    "all_gather_v": (
        lambda comm, x: comm.all_gather_v(x[comm.rank :]).pow(3).sum(),
        lambda xs: len(xs) * sum(x[r:].pow(3).sum() for r, x in enumerate(xs)),
    ),
    "reduce_scatter": (chunk, lambda xs: sum(3 * x for x in xs).pow(3).sum()),
    "reduce_scatter, mean": (
        lambda comm, x: chunk(comm, x, "mean"),
        lambda xs: (sum(3 * x for x in xs) / len(xs)).pow(3).sum(),
    ),
    "all_to_all": (blocks, blocks_formula),
    "a list": (fused, fused_formula),
    "a view": (part_in_place, part_in_place_formula),
}


@pytest.mark.parametrize("name", CASES)
@pytest.mark.parametrize("twice", [False, True])
def test_gradients_pass_as_in_one_process(comm, name, twice):
    """twice: the gradient of the gradient, as a penalty on it needs."""
    mine, formula = CASES[name]
    x, xs = leaf(comm.rank), [leaf(rank) for rank in range(comm.size)]
    (found,) = torch.autograd.grad(mine(comm, x), x, create_graph=twice)
    expected = torch.autograd.grad(formula(xs), xs, create_graph=twice)
    if twice and found.requires_grad:
        (found,) = torch.autograd.grad(found.pow(2).sum(), x)
        expected = torch.autograd.grad(sum(g.pow(2).sum() for g in expected), xs)
    torch.testing.assert_close(found, expected[comm.rank], rtol=1e-10, atol=1e-10)


@pytest.mark.parametrize(
    "verb, remedy",
    [
        (lambda comm, y: comm.broadcast(y), r"comm.broadcast\(x\): comm.all_gather\(x\)\[root\]"),
        (lambda comm, y: comm.reduce(y), r"comm.reduce\(x\): comm.all_reduce"),
        (lambda comm, y: comm.all_reduce(y, "prod"), r"all_reduce\(x, 'prod'\): add logarithms"),
    ],
)
def test_where_none_passes_backward_says_so(comm, verb, remedy):
    y = leaf(comm.rank) * 2
    verb(comm, y)
    assert torch.isfinite(y).all()
    with pytest.raises(UsageError, match=remedy):
        y.sum().backward()


def test_a_leaf_and_what_needs_no_gradient_are_data(comm):
    x, loss = leaf(0), leaf(0).sum()
    comm.all_reduce(x, "mean")
    comm.broadcast(x)
    assert x.is_leaf and torch.equal(x, leaf(0))
    loss.backward()
    assert comm.all_reduce(loss, "mean").item() == leaf(0).sum().item()
    with torch.no_grad():
        assert not comm.all_gather(x).requires_grad
