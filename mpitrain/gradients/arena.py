"""The arena: all gradients of one dtype and device in one flat tensor, cut into buckets.

Gradients lie in the order in which they become ready, so a bucket (tensor fusion) is a contiguous
span: moving the bounds of buckets moves no data. Each slice starts on a 64-byte boundary; the gaps
hold zeros. `p.grad` is lent (`AliasTracker`): a tensor of the arena's memory, as strided as its
parameter.

    flat    | fc2.bias | fc2.weight   | fc1.bias | fc1.weight            | flags |
    buckets |        bucket 0         |        bucket 1                          |

The flags are the tail of the last bucket, two elements a parameter and one a rank: `used` says that
this rank had a gradient for it, `late` that it got one after the bucket had left, `active` that the
rank still trains (see `joining`). After the reduction, what is not zero was so on some rank. Where
buckets are not reduced whole on every rank (reduce-scatter) the flags are `apart`, a last bucket of
their own.

It is not concerned with when anything happens: see `schedule` for when and `hooks` for who acts.
"""

import contextlib
import copy
import mmap
from math import inf
from operator import attrgetter

import torch

from mpitrain.executors.runners import regions
from mpitrain.executors.runners.storage import retained
from mpitrain.utils.subclasses import meta_like
from mpitrain.utils.torch_compat import grad_dtype_of, gradient_dtype, storage_id

ALIGN = 64  # bytes: a cache line, and the widest vector register
BUCKET_BYTES = 25 << 20  # of the middle buckets, until tuning measures better
EDGE_BYTES = 1 << 20  # of the first, so that it starts early, and the last, which nothing hides

_dtype = attrgetter("dtype")


def cut(kinds, nbytes, limit, edge):
    """Cut parameters, in the order in which they become ready, into buckets.

    kinds: what may not share a bucket (dtype and device), nbytes: the size, one each a parameter.
    A bucket has one kind and at most `limit` bytes, or a single parameter; the first and the last
    of a kind at most `edge`. Returns tuples of positions, in the order in which they become full.

    >>> cut("aaaa", [1, 2, 2, 1], limit=4, edge=1)
    [(0,), (1, 2), (3,)]
    """
    filling, sizes, full, begun = {}, {}, [], set()
    for position, (kind, size) in enumerate(zip(kinds, nbytes, strict=True)):
        members = filling.setdefault(kind, [])
        if members and sizes[kind] + size > (limit if kind in begun else edge):
            full.append(tuple(members))
            begun.add(kind)
            members.clear()
        sizes[kind] = size + (sizes[kind] if members else 0)
        members.append(position)
    for members in filling.values():
        full.extend(_short_end(members, nbytes, edge))
    return sorted(full, key=lambda members: members[-1])


def cut_at(kinds, ends):
    """Cut parameters into buckets that end where `ends` say, and where the kind changes.

    ends: numbers of parameters in the order in which they become ready, as `fusion` gives them.

    >>> cut_at("aabab", ends=(2, 5))
    [(0, 1), (3,), (2, 4)]
    """
    found, begin = [], 0
    for end in ends:
        parts = {}
        for position in range(begin, end):
            parts.setdefault(kinds[position], []).append(position)
        found.extend(map(tuple, parts.values()))
        begin = end
    return sorted(found, key=lambda members: members[-1])


def _short_end(members, nbytes, edge):
    """Split the last bucket of a kind so that at most `edge` bytes, or one parameter, remain."""
    start, size = len(members) - 1, nbytes[members[-1]]
    while start > 0 and size + nbytes[members[start - 1]] <= edge:
        start -= 1
        size += nbytes[members[start]]
    return [tuple(part) for part in (members[:start], members[start:]) if part]


class Slot:
    """Where one parameter's gradient lies, and how far it has come in this pass."""

    __slots__ = ("bucket", "carry", "expected", "index", "left", "own", "param", "taken", "used",
                 "view")

    def __init__(self, index, param, view):
        self.index = index      # of the parameter, in the optimizer's order
        self.param = param
        self.view = view        # of the arena, shaped like the parameter
        self.bucket = None
        self.expected = 1       # firings of its hook in one backward
        self.left = 1           # of them still to come in this pass
        self.taken = False      # its bucket need not look again: p.grad is None until the pass ends
        self.used = True        # this rank has a gradient for it
        self.own = view         # the part of the mean that this rank gets: all of it, or a piece
        self.carry = None       # the mean of earlier backwards, to be added to `own`

    def lend(self):
        """Let p.grad be a new tensor of this memory; a copy where the parameter was converted."""
        grad = self.view.detach()
        try:
            self.param.grad = grad
        except RuntimeError:
            self.param.grad = grad.to(self.param.device, gradient_dtype(self.param))

    def holds(self, grad):
        """Say whether `grad`, which is not Pending, lies here, whoever has made the tensor."""
        return grad.layout is torch.strided and grad.is_set_to(self.view)


class Part:
    """What travels at once: a bucket's span, or a piece of it."""

    __slots__ = ("bound", "bounds", "bucket", "flag_bytes", "index", "shift", "span", "what",
                 "work")

    def __init__(self, index, bucket, span, what):
        self.index = index
        self.bucket = bucket
        self.span = span
        self.flag_bytes = 0     # at the end of the span, behind gradients
        self.shift = 0          # of a shard: from its offset to that in the undivided arena
        self.what = what        # names it in errors and traces
        self.bounds = None      # of the ranks' chunks; None: not cut
        self.work = None
        self.bound = {}         # by collective: the Bound that does it to the span in every pass


class Bucket:
    """A span of the arena whose gradients are reduced together."""

    __slots__ = ("index", "kind", "missing", "parts", "slots", "span", "started")

    def __init__(self, index, slots, span, kind):
        self.index = index
        self.kind = kind        # (dtype, device, compressor or None) of its gradients; None: flags
        self.slots = slots
        self.span = span
        self.parts = []
        self.missing = 0        # slots with firings left
        self.started = False
        for slot in slots:
            slot.bucket = self

    def wait(self, block=False):
        """Return when all its parts have ended; block: and the results are on their device."""
        for part in self.parts:
            if part.work is not None:
                part.work.wait(block=block)

    def arrived(self):
        """Say whether all its parts have ended, without waiting."""
        return all(part.work is None or part.work.done() for part in self.parts)

    def reset(self):
        """Make it ready for the next pass."""
        self.started = False
        missing = 0
        for slot in self.slots:
            slot.left = slot.expected
            slot.taken = False
            slot.used = True
            missing += slot.expected > 0
        self.missing = missing


class Arena:
    """The flat tensors, cut into buckets, their parts, and slots.

    params: all parameters; order: indices of those to lay out, first ready first. limit: bytes of a
    bucket; part: bytes of a part. groups: the positions in `order` of each bucket, if they are
    known. flags: elements to add behind the last dense bucket, or `apart`, as a bucket of theirs.
    codes: {index: the compressor of a parameter}; what has another one lies elsewhere.
    shardings: the `sharding_ids` of the parameters, which keep them apart in the same way.
    mapped: whether the node's other ranks may map it, which pays only if it is used many times.
    dtypes: of the gradients, by index; by default those of the parameters.
    Memory: that of the gradients; with `layout_only` none, and its tensors are on the meta device.
    """

    def __init__(self, params, order, limit=BUCKET_BYTES, *, groups=None, part=inf, flags=0,
                 apart=False, codes=None, mapped=True, layout_only=False, shardings=(),
                 dtypes=None):
        self.order = order = list(order)
        self.kinds = kinds = kinds_of(params, order, codes, shardings, dtypes)
        self._counts = counts = [_aligned(params[i], kind[2], kind[0])
                                 for i, kind in zip(order, kinds, strict=True)]
        self.sizes = [count * kind[0].itemsize for kind, count in zip(kinds, counts, strict=True)]
        dense = [position for position, kind in enumerate(kinds) if kind[2] is None or not flags]
        self._before_flags = None if apart or not dense else dense[-1]
        self._part, self._last = part, "flags" if apart or not dense else kinds[dense[-1]]
        self._offsets, totals = [], dict.fromkeys((*kinds, self._last), 0)
        for kind, count in zip(kinds, counts, strict=True):
            self._offsets.append(totals[kind])
            totals[kind] += count
        totals[self._last] += flags
        self.flats = {kind: torch.zeros(total, device="cpu") if kind == "flags" else
                      torch.empty(total, dtype=kind[0], device="meta") if layout_only else
                      retained(_zeros(total, *kind[:2], mapped))
                      for kind, total in totals.items()}
        self.slots = [Slot(i, params[i], view_like(self.flats[kind], offset, params[i]))
                      for i, kind, offset in zip(order, kinds, self._offsets, strict=True)]
        self.unmapped = {}  # kind: passes since it moved to ordinary memory; see `AliasTracker`
        tail = self.flats[self._last]
        self.flags = tail[tail.numel() - flags:]
        edge = min(limit, EDGE_BYTES) if limit < inf else inf
        self.default_groups = cut(kinds, self.sizes, limit, edge)
        self._cut(self.default_groups if groups is None else groups)

    def recut(self, groups):
        """Return an Arena of the same memory and slots in other buckets; this one is void then.

        groups: the positions in `order` of each bucket. No gradient may be under way.
        """
        other = copy.copy(self)
        for slot in other.slots:
            slot.own, slot.carry = slot.view, None
        other._cut(groups)
        for bucket in self.buckets:  # they and their parts refer to each other, and live on a while
            bucket.span = None
            for part in bucket.parts:
                part.span = part.work = None
                part.bound.clear()
        return other

    def _cut(self, groups):
        """Make the buckets and their parts; the flags are the tail of the last dense one."""
        self.groups, self.buckets, self.parts = list(groups), [], []
        apart = [()] if self._last == "flags" else []
        for group in [*self.groups, *apart]:
            flat = self.flats[self.kinds[group[0]] if group else self._last]
            lo = self._offsets[group[0]] if group else 0
            hi = self._offsets[group[-1]] + self._counts[group[-1]] if group else 0
            hi = flat.numel() if not group or group[-1] == self._before_flags else hi
            self._add([self.slots[position] for position in group], flat[lo:hi], self._part,
                      self.kinds[group[0]] if group else None)
            if group and group[-1] == self._before_flags:
                self.parts[-1].flag_bytes = self.flags.nbytes

    def _add(self, slots, span, size, kind):
        """Add a bucket, in parts of at most `size` bytes."""
        bucket = Bucket(len(self.buckets), slots, span, kind)
        self.buckets.append(bucket)
        unit = ALIGN // span.element_size()
        step = max(unit, int(min(size, span.nbytes + ALIGN)) // ALIGN * unit)
        starts = range(0, max(1, span.numel()), step)
        for number, start in enumerate(starts):
            what = f"bucket {bucket.index}" + (f" part {number}" if len(starts) > 1 else "")
            part = Part(len(self.parts), bucket, span[start:start + step], what)
            bucket.parts.append(part)
            self.parts.append(part)

    def move(self, kind, mapped=True):
        """Go on in new memory for what is of one kind, and forget what lay in the old."""
        old = place_of(self.flats[kind])
        new = self.flats[kind] = retained(_zeros(self.flats[kind].numel(), *kind[:2], mapped))

        def moved(view):
            return (torch.as_strided(new, view.size(), view.stride(), view.storage_offset())
                    if place_of(view) == old else view)
        for slot in self.slots:
            whole = slot.own is slot.view
            slot.view = moved(slot.view)
            slot.own = slot.view if whole else moved(slot.own)
        for bucket in self.buckets:
            bucket.span = moved(bucket.span)
        for part in self.parts:
            part.span, part.work = moved(part.span), None
            part.bound.clear()
        self.flags = moved(self.flags)

    def new_flats(self):
        """Return zeros that are laid out like `flats`, for a second buffer to be reduced."""
        return {kind: _zeros(flat.numel(), flat.dtype, flat.device, mapped=True)
                for kind, flat in self.flats.items()}

    def owners(self):
        """Return the bucket of each part."""
        return [part.bucket.index for part in self.parts]

    @property
    def nbytes(self):
        """Bytes of memory the arena holds."""
        return sum(flat.numel() * flat.element_size() for flat in self.flats.values())


def _zeros(count, dtype, device, mapped):
    """Return zeros. Many in host memory take it only as they are written.

    So the first gradients move in without a second copy, which counts after a resume: then the
    optimizer's state exists already. Huge pages shorten every pass over them.
    """
    if mapped and device.type == "cpu" and (flat := regions.zeros(count, dtype)) is not None:
        return flat
    if device.type != "cpu" or count * dtype.itemsize < BUCKET_BYTES:
        return torch.zeros(count, dtype=dtype, device=device)
    pages = mmap.mmap(-1, count * dtype.itemsize, flags=mmap.MAP_PRIVATE)
    with contextlib.suppress(AttributeError, OSError):  # a system without transparent huge pages
        pages.madvise(mmap.MADV_HUGEPAGE)
    return torch.frombuffer(pages, dtype=dtype)


def kinds_of(params, order, codes=None, shardings=(), dtypes=None):
    """Return what may not share a bucket, for each of `order`: dtype, device, and compressor."""
    codes = codes or {}
    dtypes = dtypes or {i: params[i].dtype for i in order}
    if any(shardings):
        return [(dtypes[i], params[i].device, codes.get(i), shardings[i]) for i in order]
    return [(dtypes[i], params[i].device, codes.get(i)) for i in order]


def forms(params, any_dtype=True):
    """Return all that an arena depends on in `params`: another result asks for another arena.

    any_dtype: whether some may have grad_dtype=None, so that their own dtype counts.
    """
    tensor = torch.Tensor
    return [*map(grad_dtype_of, params), *map(tensor.numel, params), *map(tensor.stride, params),
            *map(tensor.get_device, params), *map(_dtype, params if any_dtype else ())]


def place_of(tensor):
    """Return a number that tensors share whose memory is of one allocation."""
    return storage_id(tensor.untyped_storage())


def nbytes_of(param, code=None, dtype=None):
    """Return the bytes that the gradient of `param` takes, with what aligns the next."""
    dtype = dtype or param.dtype
    return _aligned(param, code, dtype) * dtype.itemsize


def _aligned(param, code, dtype):
    """Return the elements of `param`, rounded up so that the next slice starts on a boundary.

    That of a compressor's blocks, too: then no cut into buckets changes what shares a block.
    """
    unit = ALIGN // dtype.itemsize
    if code is not None and code.unit > unit:
        unit = code.unit
    return -(-param.numel() // unit) * unit


def view_like(flat, offset, param):
    """Return a view of `flat` with the shape and, where it is dense, the strides of `param`."""
    strides = meta_like(param).stride()
    return torch.as_strided(flat, param.size(), strides, flat.storage_offset() + offset)


def flat_view(tensor):
    """Return a dense tensor as one dimension, in the order in which it lies in memory."""
    return torch.as_strided(tensor, (tensor.numel(),), (1,), tensor.storage_offset())
