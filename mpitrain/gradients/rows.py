"""Rows: gradients of embeddings that hold only the rows that a batch has used.

They have no place in the arena, for which rows there are differs from rank to rank and from step to
step: at the end of backward every rank gathers the rows of all. Dense gradients: see `exchange`.
"""

from itertools import accumulate

import torch

from mpitrain.utils.torch_compat import gradient_dtype


def sparse_parameters(model, params):
    """Return the indices of the parameters whose modules ask for sparse gradients."""
    kinds = (torch.nn.Embedding, torch.nn.EmbeddingBag)
    found = {id(m.weight) for m in model.modules() if isinstance(m, kinds) and m.sparse}
    return [index for index, param in enumerate(params) if id(param) in found]


def exchange_rows(params, lane, rank, size):
    """Replace p.grad by the mean over the ranks, sparse and coalesced. Collective.

    Cost: an all-gather of the numbers of rows, and of indices and rows of each parameter. All ranks
    add equal rows in the same order, so they get the same bits.
    """
    mine = [_rows(param) for param in params]
    counts = torch.zeros(size, len(params), dtype=torch.int64, device="cpu")
    counts[rank] = torch.tensor([len(indices) for indices, _ in mine], device="cpu")
    lane.all_gather(counts.view(-1), what="numbers of rows").wait()
    moving = []
    for number, param in enumerate(params):
        bounds = [0, *accumulate(counts[:, number].tolist())]
        indices, values = mine[number]
        moving.append((_gather(lane, indices, bounds, rank, 1, "row numbers"),
                       _gather(lane, values, bounds, rank, param[:1].numel(), "rows")))
    for param, ((indices, first), (values, second)) in zip(params, moving, strict=True):
        first.wait()
        second.wait()
        values = values.view(-1, *param.shape[1:]).div_(size)
        param.grad = torch.sparse_coo_tensor(indices[None], values, param.shape,
                                             check_invariants=False).coalesce()


def _rows(param):
    """Return (row numbers, rows) of this rank's gradient, each row once."""
    grad = param.grad
    if grad is None:
        return (torch.empty(0, dtype=torch.int64, device=param.device),
                param.new_empty(0, *param.shape[1:], dtype=gradient_dtype(param)))
    grad = grad.detach()
    if grad.layout is torch.strided:
        grad = grad.to_sparse(1)
    grad = grad.coalesce()
    return grad.indices()[0], grad.values()


def _gather(lane, part, bounds, rank, width, what):
    """Submit the gathering of all ranks' parts; return the flat result to be and its Work."""
    bounds = tuple(width * bound for bound in bounds)
    flat = part.new_empty(bounds[-1])
    flat[bounds[rank]:bounds[rank + 1]] = part.reshape(-1)
    return flat, lane.all_gather(flat, what=what, bounds=bounds)
