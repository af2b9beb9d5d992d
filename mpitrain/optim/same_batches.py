"""Notices that all ranks train on the same batches, because the loader is not divided.

Each rank notes the inputs of its modules in a few early steps, and the gradients of the last one.
The control all-reduce carries a fingerprint of the inputs. Only if that is equal on all ranks do
they exchange what they have seen:

    the inputs do not change between steps     a benchmark, or a whole graph; no fingerprint is sent
    the gradients are equal                    the same batches
    the ranks drew different random numbers    the same batches, with dropout
    otherwise                                  the ranks differ in something else, such as targets

Inputs that torch's global hook cannot see, as within a compiled function, leave the gradients to
decide.
"""

import threading
import warnings
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.modules.module import register_module_forward_pre_hook

from mpitrain.data import checks
from mpitrain.executors.engine.control import FINGERPRINTS
from mpitrain.optim.step_checks import Faults
from mpitrain.utils import refusals
from mpitrain.utils.digests import exact_digest, sketch
from mpitrain.utils.gpu_streams import HostCopy, is_capturing
from mpitrain.utils.protocols import Comm
from mpitrain.utils.torch_compat import never_compile, tree_leaves

FIRST_STEP, LAST_STEP = 9, 12  # that are compared; earlier ones may be a warm-up
CALLS = 8  # of modules in a step, whose inputs are kept until the step ends
GLOBAL_HOOK_WARNING = "Using `torch.compile.module.` when there are global hooks"


class Seen(NamedTuple):
    """A rank's checksums; 0 stands for nothing."""

    inputs: int = 0
    gradients: int = 0
    generators: int = 0  # after a forward that drew from them


class InputRecorder:
    """Keeps the input tensors of the outermost modules that this thread calls in one step.

    The hook is torch's global one, so a copy or pickle of the model holds nothing of it. It only
    keeps references, because it may run within a trace or a transform of torch.func.
    """

    def __init__(self, device: torch.device) -> None:
        self.generators: list[Tensor] = []  # at the first call with gradients
        self._device = device
        self._thread = threading.get_ident()
        self._inputs: list[Tensor] = []
        self._inner: set[int] = set()  # ids of the submodules of those that were recorded
        self._calls = 0
        self._hook = ExitStack()
        warnings.filterwarnings("ignore", GLOBAL_HOOK_WARNING)
        self._hook.callback(_remove_filter, warnings.filters[0])
        self._hook.enter_context(register_module_forward_pre_hook(self._record))

    def _record(self, module: nn.Module, args: tuple[Any, ...]) -> None:
        if torch.compiler.is_compiling():
            return
        if threading.get_ident() != self._thread or id(module) in self._inner:
            return
        inputs = [x for x in tree_leaves(args) if type(x) is Tensor and x.grad_fn is None]
        if not inputs:
            return
        self._inner.update(id(each) for each in module.modules() if each is not module)
        if torch.is_grad_enabled():
            self._inputs += inputs
            self.generators = self.generators or _generator_states(self._device)
        self._calls += 1
        if self._calls == CALLS:
            self._hook.close()

    def close(self) -> list[HostCopy]:
        """Remove the hook, and return sketches of the inputs."""
        self._hook.close()
        inputs, self._inputs = self._inputs, []
        sketches = []
        for tensor in () if is_capturing() else inputs:
            with suppress(RuntimeError):  # it has no dense values, as a sparse or a vmapped one
                sketches.append(HostCopy(sketch(tensor.detach().reshape(-1))))
        return sketches


class SameBatchesCheck:
    """Create it before the hooks that take gradients into buckets."""

    def __init__(self, params: Sequence[Tensor], comm: Comm) -> None:
        self._comm = comm
        self._steps = 0
        self._seen = Seen()
        comm.control.fingerprint = comm.control.common_fingerprint = 0
        self._device = next((x.device for x in params if not x.is_cpu), torch.device("cpu"))
        # On a GPU the values are read a step later, so that the host need not wait for them.
        self._read_step = LAST_STEP + (self._device.type != "cpu")
        self._recorder: InputRecorder | None = None
        self._inputs: list[list[HostCopy]] = []  # by step
        self._gradients: dict[int, HostCopy] = {}  # norm and sum, by parameter
        self._generators = 0
        self._handles = [
            param.register_post_accumulate_grad_hook(partial(self._record_gradient, index))
            for index, param in enumerate(params)
            if param.requires_grad and param.is_floating_point() and comm.size > 1
        ]

    @never_compile
    def _record_gradient(self, index: int, param: Tensor) -> None:
        grad, recorder = param.grad, self._recorder
        if self._steps != LAST_STEP - 1 or recorder is None:
            return
        if not self._gradients and recorder.generators:
            after = exact_digest(*_generator_states(self._device))
            self._generators = after if after != exact_digest(*recorder.generators) else 0
        if type(grad) is Tensor and grad.layout is torch.strided:
            summary = torch.stack([grad.detach().norm(), grad.detach().sum()])
            self._gradients[index] = HostCopy(summary)

    def step(self) -> None:
        """Call it after each step. Local."""
        if not self._handles:
            return
        self._steps += 1
        if self._recorder is not None:
            self._inputs.append(self._recorder.close())
            self._recorder = None
        if checks.is_training_divided() or refusals.is_allowed("same_batches"):
            self.close()
        elif FIRST_STEP <= self._steps + 1 <= LAST_STEP:
            self._recorder = InputRecorder(self._device)
        elif self._steps == self._read_step:
            self.close()
            self._offer_fingerprint()

    def _offer_fingerprint(self) -> None:
        """Zero or overflowed gradients are equal for any batch, and prove nothing."""
        summaries = [summary.result().abs().tolist() for summary in self._gradients.values()]
        norm = sum(norm for norm, _ in summaries)
        total = sum(total for _, total in summaries)
        by_step = [exact_digest(*(x.result() for x in step)) for step in self._inputs if step]
        is_constant = len(by_step) > 1 and len(set(by_step)) == 1
        if is_constant or not 0 < norm < torch.inf:
            return
        inputs = exact_digest(by_step) if len(by_step) > 1 else 0
        gradients = exact_digest(f"{norm:.4e} {total:.4e}")  # a GPU need not be deterministic
        self._seen = Seen(inputs, gradients, self._generators)
        self._comm.control.fingerprint = (inputs or gradients) % FINGERPRINTS

    def compare(self, faults: Faults) -> None:
        """Call it after each control all-reduce. Collective if the fingerprints were equal."""
        control = self._comm.control
        if not control.common_fingerprint:
            return
        control.fingerprint = control.common_fingerprint = 0
        if _are_same_batches(self._comm.all_gather_object(self._seen)):
            faults.note(
                "same_batches",
                f"all {self._comm.size} ranks have trained on the same batches: divide the data "
                "with mpitrain.Sampler or DistributedSampler, or seed each rank's data differently",
            )

    def close(self) -> None:
        if self._recorder is not None:
            self._recorder.close()
            self._recorder = None
        while self._handles:
            self._handles.pop().remove()


def _are_same_batches(seen: Sequence[Seen]) -> bool:
    inputs, gradients, generators = map(set, zip(*seen, strict=True))
    if 0 in gradients or len(inputs) > 1:
        return False
    if len(gradients) == 1:
        return True
    return 0 not in inputs and len(generators) > 1


def _generator_states(device: torch.device) -> list[Tensor]:
    if device.type == "cuda" and not is_capturing():
        return [torch.get_rng_state(), torch.cuda.get_rng_state(device)]
    return [torch.get_rng_state()]


def _remove_filter(entry: Any) -> None:
    with suppress(ValueError):  # a `catch_warnings` block has removed it
        warnings.filters.remove(entry)  # type: ignore[attr-defined]
