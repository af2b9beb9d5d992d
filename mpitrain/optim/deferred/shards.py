"""Shards: which part of the parameters each rank updates, and its optimizer state in plain form.

A bucket is cut between the ranks into contiguous chunks. Where the optimizer is element-wise, into
equal ones, on 64-byte boundaries; else between tensors. A *piece* is what a rank owns of one
parameter: elements `lo` to `hi - 1` in the order in which they lie in memory.
"""

from bisect import bisect
from itertools import accumulate
from typing import NamedTuple

import torch

from mpitrain.collectives.step import chunk_bounds
from mpitrain.gradients.arena import ALIGN, flat_view
from mpitrain.optim.updates import heap
from mpitrain.utils.subclasses import is_wrapper

TOGETHER = 8 << 20  # bytes of parameters whose state is gathered at once


def even_bounds(count, itemsize, size):
    """Cut `count` elements into `size` chunks on 64-byte boundaries, as equal as these allow.

    >>> even_bounds(100, 4, 3)
    (0, 48, 80, 100)
    """
    unit = ALIGN // itemsize
    return tuple(min(count, unit * c) for c in chunk_bounds(-(-count // unit), size))


def whole_bounds(starts, count, loads):
    """Cut a bucket between tensors; return the bounds and add what each rank gets to `loads`.

    starts: where each tensor begins, the first at 0; count: the bucket's elements. As many ranks as
    there are tensors get one each, those with the least load; more tensors than ranks are cut where
    an equal cut would fall nearest.
    """
    size, ends = len(loads), [*starts[1:], count]
    if len(starts) <= size:
        chosen = sorted(sorted(range(size), key=lambda rank: loads[rank])[:len(starts)])
        lengths = [0] * size
        for rank, start, end in zip(chosen, starts, ends, strict=True):
            lengths[rank] = end - start
        bounds = (0, *accumulate(lengths))
    else:
        places = (*starts, count)
        inner = [_nearest(places, count * r // size) for r in range(1, size)]
        bounds = (0, *inner, count)
    for rank in range(size):
        loads[rank] += bounds[rank + 1] - bounds[rank]
    return bounds


def _nearest(places, target):
    """Return the one of the ascending `places` that is nearest to `target`; of two the lower."""
    above = bisect(places, target)
    return min(places[above - 1:above + 1], key=lambda place: abs(place - target))


def cut_evenly(arena, comm):
    """Cut every bucket into equal chunks: set the bounds of parts, and what this rank owns."""
    for part in arena.parts:
        if part.bucket.slots:
            part.bounds = even_bounds(part.span.numel(), part.span.element_size(), comm.size)
            _own(part, comm.rank)


def cut_between_tensors(arena, comm):
    """Cut every bucket between tensors: set the bounds of parts, and what this rank owns."""
    loads = [0] * comm.size
    for part in arena.parts:
        if part.bucket.slots:
            first = part.span.storage_offset()
            starts = [slot.view.storage_offset() - first for slot in part.bucket.slots]
            part.bounds = whole_bounds(starts, part.span.numel(), loads)
            _own(part, comm.rank)
            for slot in part.bucket.slots:
                if slot.own.numel():
                    slot.own = slot.view


def _own(part, rank):
    for slot in part.bucket.slots:
        start, count = slot.view.storage_offset() - part.span.storage_offset(), slot.view.numel()
        lo, hi = (min(max(bound - start, 0), count) for bound in part.bounds[rank:rank + 2])
        slot.own = flat_view(slot.view)[lo:hi]
        if slot.own.numel() and not slot.view.dim():
            slot.own = slot.view  # a number is no vector of one: its state is not either


class Piece(NamedTuple):
    """What this rank owns of parameter number `index`."""

    index: int
    group: int | None   # of the optimizer's param groups; None: it has the parameter no more
    lo: int
    hi: int
    tensor: torch.nn.Parameter  # shares memory with the parameter; what the optimizer updates
    view: torch.Tensor          # the whole parameter, as it lies in the arena
    slot: object                # whose `own` is the gradient of `tensor`; None: all ranks own it


def piece_of(slot, view):
    """Return the Piece of a parameter whose gradient is in `slot` and whose value is `view`.

    It is in no param group yet.
    """
    lo = slot.own.storage_offset() - slot.view.storage_offset()
    hi = lo + slot.own.numel()
    tensor = torch.nn.Parameter(view if slot.own is slot.view else flat_view(view)[lo:hi])
    return Piece(slot.index, None, lo, hi, tensor, view, slot)


class Entry(NamedTuple):
    """One value of a piece's optimizer state, as ranks tell each other of it."""

    index: int
    lo: int
    hi: int
    key: str
    dtype: object   # of a tensor cut like the parameter, which travels by itself; else None
    value: object   # what is not cut: a step count, a factored moment


def entries(pieces, state):
    """Yield (Entry, tensor or None) for `state`, by parameter number, of `pieces`."""
    for piece in pieces:
        for key, value in state.get(piece.index, {}).items():
            if is_wrapper(value):  # of the first step; the next one falls back
                value = piece.tensor.new_empty(value.shape, dtype=value.dtype).copy_(value)
            if torch.is_tensor(value) and value.dim() and value.shape == piece.tensor.shape:
                yield Entry(piece.index, piece.lo, piece.hi, key, value.dtype, None), value
            else:
                yield Entry(piece.index, piece.lo, piece.hi, key, None, value), None


def gather(pieces, state, like, comm):
    """Yield (parameter number, its whole optimizer state), the same on every rank. Collective.

    state: by parameter number, of `pieces`. like: tensors as the parameters lie in memory.
    Memory: a few times TOGETHER bytes of state beyond what the caller keeps.
    """
    mine = list(entries([piece for piece in pieces if piece.slot or comm.rank == 0], state))
    return _gathered(mine, like, comm)


def _gathered(mine, like, comm):
    table = comm.all_gather_object([entry for entry, _ in mine])
    everything = [entry for row in table for entry in row]
    parcels = list(_parcels(sorted({entry.index for entry in everything}), like))
    everything = _by_parcel(parcels, everything, lambda entry: entry.index)
    mine = _by_parcel(parcels, mine, lambda one: one[0].index)
    for number, indices in enumerate(parcels):
        whole = {index: {} for index in indices}
        here = mine.pop(number)  # the caller may let go of these tensors
        for entry in everything[number]:
            if entry.dtype is None:
                whole[entry.index].setdefault(entry.key, entry.value)
            elif entry.key not in whole[entry.index]:
                whole[entry.index][entry.key] = torch.empty_like(like[entry.index],
                                                                 dtype=entry.dtype)
        cut = [entry for entry in everything[number] if entry.dtype is not None]
        for dtype in sorted({entry.dtype for entry in cut}, key=str):
            flats = [flat_view(value) for entry, value in here if entry.dtype == dtype]
            nothing = torch.empty(0, dtype=dtype, device=like[indices[0]].device)
            joined = comm.all_gather_v(torch.cat(flats) if flats else nothing)
            offset = 0
            for entry in (entry for entry in cut if entry.dtype == dtype):
                end = offset + entry.hi - entry.lo
                flat_view(whole[entry.index][entry.key])[entry.lo:entry.hi] = joined[offset:end]
                offset = end
        here = flats = joined = None
        yield from whole.items()
        whole = None
        heap.trim()  # what was used in between lies scattered among the new state


def _parcels(indices, like):
    """Yield lists of parameter numbers of at most TOGETHER bytes, or a single one."""
    parcel, nbytes = [], 0
    for index in indices:
        if parcel and nbytes + like[index].nbytes > TOGETHER:
            yield parcel
            parcel, nbytes = [], 0
        parcel.append(index)
        nbytes += like[index].nbytes
    yield parcel


def _by_parcel(parcels, items, index_of):
    """Return {number of a parcel: the items of its parameters, in their order}."""
    number_of = {index: number for number, indices in enumerate(parcels) for index in indices}
    found = {number: [] for number in range(len(parcels))}
    for item in items:
        found[number_of[index_of(item)]].append(item)
    return found


def fitted(state, piece):
    """Return the state of a parameter as `piece` has it; {} if another rank has the parameter."""
    if piece is None:
        return {}
    if piece.tensor.shape != piece.view.shape:
        for key, value in state.items():
            if torch.is_tensor(value) and value.shape == piece.view.shape:
                whole = torch.empty_like(piece.view, dtype=value.dtype, device=value.device)
                state[key] = flat_view(whole.copy_(value))[piece.lo:piece.hi].clone()
    return state
