"""Matches the gradients of a `hvd.DistributedOptimizer` between the ranks, by their names.

Usually all ranks synchronize the same names at once. One short vote shows that, and the core's
reducer then takes the dense gradients (`flat.py`). Otherwise each gradient is a named request, as
in Horovod: if a rank has joined, if the ranks step their optimizers in different orders, and for
sparse gradients and custom compressors.
"""

import threading
import weakref
import zlib
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor
from torch.nn.parameter import is_lazy

from mpitrain.backend.work import translate_errors
from mpitrain.errors import Disagreement
from mpitrain.gradients.arena import forms
from mpitrain.horovod import mpi_ops
from mpitrain.horovod.compression import Compression, GradientEncoding
from mpitrain.horovod.flat import FlatGradients
from mpitrain.horovod.process_sets import ProcessSet
from mpitrain.horovod.queues import BucketQueue, acquire_queue, queues_of
from mpitrain.utils.torch_compat import grad_dtype_of, gradient_dtype, never_compile

Named = Mapping[str, Any]  # parameters by name, in the same order on all ranks
Wait = Callable[[], object]
DIGESTS = 1 << 32


class NamedGradients:
    """Reduces the gradients of one optimizer over a process set.

    Args:
        names: Those of `named_parameters`, by parameter.
        as_dense: Horovod's `sparse_as_dense`.
        sparse_only: Whether the optimizer rejects dense gradients. The others give the same result
            with dense ones, and most reject sparse ones.
    """

    def __init__(
        self,
        names: Mapping[Tensor, str],
        encoding: GradientEncoding,
        as_dense: bool,
        sparse_only: bool,
        process_set: ProcessSet,
    ) -> None:
        self.names, self.process_set = names, process_set
        self.passes: float = 1  # backward_passes_per_step
        self._encoding, self._as_dense, self._sparse_only = encoding, as_dense, sparse_only
        self._options = {
            "op": encoding.op,
            "prescale_factor": 1 / encoding.predivide,
            "postscale_factor": encoding.predivide,
            "process_set": process_set,
        }
        self._named: Named = {}
        self._flat: FlatGradients | None = None
        self._queue: BucketQueue | None = None
        self._layout: object = None  # of the dense gradients in the last step, and their digest
        self._digest = 0
        self._counts: Counter[int] = Counter()  # hook calls in this step, ordered by the last call
        self._offered: dict[str, Wait] = {}  # requests made before `synchronize`; see `offer`
        self._counts_at_offer = 0
        self._hooked: dict[int, Tensor] = {}
        self._lock = threading.Lock()  # autograd has a thread for each device
        self._hooks = ExitStack()
        weakref.finalize(self, self._hooks.close).atexit = False

    def attach(self, named: Named) -> None:
        """Hook the parameters that have no hook yet. Local."""
        self._named = named
        self.process_set.reducers[id(self)] = self
        method = weakref.WeakMethod(self._on_gradient)

        @never_compile
        def hook(param: Tensor) -> None:
            if (on_gradient := method()) is not None:
                on_gradient(param)

        for p in named.values():
            if id(p) not in self._hooked and not is_lazy(p) and p.is_leaf:
                self._hooked[id(p)] = p
                self._hooks.callback(p.register_post_accumulate_grad_hook(hook).remove)

    def _on_gradient(self, param: Tensor) -> None:
        with self._lock:
            self._counts[id(param)] = self._counts.pop(id(param), 0) + 1
            if self._flat is not None:
                self._flat.take(param)

    @torch.no_grad()
    def prepare(self, params: Iterable[Any]) -> None:
        """Fill in missing gradients with zeros, and apply `sparse_as_dense`."""
        for p in params:
            if (grad := p.grad) is None:
                zeros = torch.zeros_like(p, dtype=gradient_dtype(p))
                p.grad = zeros.to_sparse(1) if self._sparse_only else zeros
            elif self._as_dense and grad.is_sparse and not self._sparse_only:
                p.grad = grad.to_dense()

    @torch.inference_mode(False)  # a later backward must be able to write to the buffer
    @torch.no_grad()
    @translate_errors()
    def synchronize(self, named: Named) -> None:
        """Reduce the gradients of `named`; each keeps its layout. Collective."""
        if named is not self._named:
            self.attach(named)
        if self._offered and self._counts.total() != self._counts_at_offer:
            raise Disagreement(
                f"the gradient of {next(iter(self._offered))!r} was reduced because another rank "
                "stepped its optimizer, and a backward has changed it since: step the optimizers "
                "in the same order on all ranks"
            )
        self.prepare(named.values())
        remaining = named
        # A custom compressor may have state or communicate, so it runs once per tensor and step.
        if self._encoding.compression in (Compression.none, Compression.fp16):
            dense = {name: p for name, p in named.items() if not p.grad.is_sparse}
            if self._reduce_flat(dense):
                remaining = {name: p for name, p in named.items() if name not in dense}
        offered, self._offered, self._counts = self._offered, {}, Counter()
        for wait in [offered.get(name) or self._request(name, p) for name, p in remaining.items()]:
            wait()

    def _reduce_flat(self, dense: Named) -> bool:
        """Reduce `dense` together, if all ranks have the same now; return whether they have."""
        comm, negotiator = self.process_set.comm, self.process_set.negotiator
        params = list(dense.values())
        layout = comm, list(map(id, params)), forms(params)
        if layout != self._layout:
            if self._queue not in queues_of(comm):  # `init` was called again
                self._queue = None
            self._layout, self._flat = layout, None
            self._digest = _digest(dense, self._encoding)
        position = queues_of(comm).index(self._queue) + 1 if self._queue else 0
        digest = (self._digest + position) % DIGESTS
        if self._flat is not None:
            self._flat.prepare()
        is_outdated = self._flat is None or self._flat.is_outdated
        # A rank that has joined contributes zeros, which do not change a maximum.
        vote = torch.tensor([digest, DIGESTS - digest, is_outdated], device="cpu")
        mpi_ops.allreduce_(vote, None, "optimizer step", mpi_ops.Max, process_set=self.process_set)
        highest, complement, any_outdated = vote.tolist()
        if highest + complement != DIGESTS or negotiator.has_joined_ranks:
            if any(queue.formats for queue in queues_of(comm)):
                mpi_ops.discard_buckets(self.process_set)
            if self._flat is not None:
                self._flat.begin_step(self._counts, self.passes)
            return False
        if dense:
            if any_outdated:
                self._queue = acquire_queue(comm, self, self._queue)
                self._flat = FlatGradients(dense, comm, self._queue, self._encoding, self._counts)
            if self._flat is not None:
                self._flat.reduce()
                self._flat.begin_step(self._counts, self.passes)
        return True

    @torch.no_grad()
    def offer(self, awaited: set[str]) -> None:
        """Request the gradients before `synchronize`, if another rank waits for one of them. Local.

        Horovod requests them in backward, so there the ranks may step optimizers in any order.
        """
        named = {name: p for name, p in self._named.items() if p.requires_grad}
        requests = set(map(_request_name, named))
        is_awaited = not requests.isdisjoint(map(mpi_ops.without_sparse_suffix, awaited))
        has_gradients = max(self._counts.values(), default=0) >= self.passes
        is_ambiguous = not self.names or self.process_set.negotiator.is_pending(requests)
        if is_awaited and has_gradients and not (is_ambiguous or self._offered):
            self.prepare(named.values())
            self._offered = {name: self._request(name, p) for name, p in named.items()}
            self._counts_at_offer = self._counts.total()

    def _request(self, name: str, param: Any) -> Wait:
        """Request the reduction of one gradient; return the function that completes it."""
        grad = param.grad
        if not grad.is_sparse:
            return self.request_dense(name, grad)
        if self._as_dense:
            wait = self.request_dense(name, grad.to_dense())
            return lambda: setattr(param, "grad", wait().to_sparse())
        arguments = _request_name(name), self._encoding.op, self.process_set
        result = mpi_ops.sparse_allreduce_async(grad, *arguments)
        return lambda: setattr(param, "grad", result())

    def request_dense(self, name: str, x: Tensor) -> Callable[[], Tensor]:
        """Request the reduction of `x` in place; return the function that completes it."""
        compression = self._encoding.compression
        compressed, context = compression.compress(x)
        handle = mpi_ops.allreduce_async_(compressed, name=_request_name(name), **self._options)
        return lambda: x.copy_(compression.decompress(mpi_ops.synchronize(handle), context))

    def reduce_loss(self, loss: Any) -> Any:
        """Reduce a scalar loss like the gradients; return anything else unchanged."""
        if isinstance(loss, float):
            return self.reduce_loss(torch.tensor(loss, dtype=torch.float64)).item()
        if torch.is_tensor(loss) and loss.numel() == 1:
            return mpi_ops.allreduce(loss.detach(), **self._options)
        return loss


def _request_name(name: str) -> str:
    return f"gradient of {name}"


def _digest(dense: Named, encoding: GradientEncoding) -> int:
    """Return a digest of all that ranks must have in common to share a flat buffer."""
    facts: Sequence[object] = [
        (name, p.shape, p.stride(), p.dtype, grad_dtype_of(p), p.device.type)
        for name, p in dense.items()
    ]
    return zlib.crc32(repr((facts, encoding)).encode())
