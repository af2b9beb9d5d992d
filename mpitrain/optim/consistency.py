"""Detects ranks whose hyperparameters, datasets or weights differ, at no extra message.

`DistributedOptimizer` sends checksums of all three in its control all-reduce. Those of dataset and
weights are also sent under DDP, behind the dense gradients; under FSDP2, with the flags of used
parameters; and in their local steps, with the ranks' status. Only a mismatch causes messages, to
describe it.
"""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from itertools import chain
from operator import is_, itemgetter
from typing import Any, NamedTuple
from zlib import crc32

import numpy
import torch

from mpitrain.comm.comparison import check_equal, compare_by_name
from mpitrain.data import checks
from mpitrain.errors import Disagreement
from mpitrain.gradients.exchange import Gradients
from mpitrain.optim.step_checks import Faults
from mpitrain.synchronizers.inner.optimizer_state import UserOptions
from mpitrain.synchronizers.inner.scheduler_sync import SchedulerSync
from mpitrain.utils import refusals
from mpitrain.utils.digests import are_close, differing_ranks, exact_digest, sketch
from mpitrain.utils.dtensors import is_dtensor, shard_of
from mpitrain.utils.gpu_streams import HostCopy
from mpitrain.utils.optimizer_list import parameters_of
from mpitrain.utils.protocols import Comm
from mpitrain.utils.subclasses import has_mean, values_of
from mpitrain.utils.torch_compat import disable_dynamo, scale_if_any
from mpitrain.utils.user_code import warn

DRIFT_INTERVAL = 31  # messages; a prime, so that steps of several backward passes are sampled too
EARLY_SAMPLES = 2, 4, 16  # most causes act from the first step on
SAMPLE_ELEMENTS = 1 << 22  # of a larger parameter, each sample reads the next block
UNREDUCED_STEPS = 5  # in a row; fewer may reuse a gradient, or only create the optimizer's state
DRIFT_TOLERANCE = 1e-3  # of the mean weight; above rounding, which may differ between processors
_MUTABLE = torch.Tensor, list
SCALE = "the scale of the GradScaler"
FORMAT = "the memory format of the model"
REMEDY = (
    "the replicas diverge from here on. Make the same changes to model and optimizer on all "
    "ranks; average a scheduler's input, such as a validation loss, with "
    "comm.all_reduce(torch.tensor(loss), op='mean')"
)
CAUSES = (
    "Usual causes: a load, a skipped step or another learning rate on some ranks; random changes "
    "to weights or gradients; an embedding with max_norm; under DDP, a step's last forward inside "
    "no_sync()"
)
UNREDUCED = (
    "Its gradients are not averaged. If the ranks should share it, give its optimizer to a "
    "DistributedOptimizer too; under DDP or FSDP2, add it to the module and unfreeze it before you "
    "wrap the module. If each rank should have its own, initialize it differently on each after "
    "wrapping, or leave it out of the model and the optimizer that you pass to mpitrain"
)
_reduced: dict[int, set[int]] = {}  # the ids of the parameters of each open DriftCheck


class Checksum(NamedTuple):
    """The checksum of (subject, value) pairs. The collective `compare` raises if they differ."""

    digest: int
    facts: list[tuple[str, Any]]
    compare: Callable[[list[tuple[str, str]]], None]

    def explain(self) -> None:
        self.compare([(subject, str(value)) for subject, value in self.facts])


class CombinedChecksum(NamedTuple):
    """A Checksum plus the checksum `extra`, whose mismatch the collective `report` describes."""

    base: Checksum
    extra: int
    report: Callable[[], None]

    @property
    def digest(self) -> int:
        return self.base.digest + self.extra

    def explain(self) -> None:
        self.base.explain()
        self.report()


class OptionsChecksum:
    """Computes the Checksum of an optimizer's options, hashing only those that have changed."""

    def __init__(self, optimizer: torch.optim.Optimizer, compare: Callable[[Any], None]) -> None:
        self._optimizer = optimizer
        self._checksum = Checksum(0, [], compare)
        self._indices = {id(param): index for index, param in enumerate(parameters_of(optimizer))}
        self._members: list[list[int]] = []
        self.follow_groups()

    def follow_groups(self) -> bool:
        """Follow parameters that were regrouped or removed; return False if some were added."""
        groups = self._optimizer.param_groups
        members = [list(map(id, group["params"])) for group in groups]
        if members == self._members:
            return True
        if not set(chain(*members)) <= self._indices.keys():
            return False
        self._members = members
        self._keys = [[key for key in group if key != "params"] for group in groups]
        options = [f"{k} of parameter group {g}" for g, keys in enumerate(self._keys) for k in keys]
        self._subjects = [SCALE, FORMAT, *options, "the list of parameters, by group,"]
        self._grouping = str([[self._indices[param_id] for param_id in ids] for ids in members])
        self._objects: list[Any] = [self] * len(self._subjects)  # unlike any option
        self._values: list[Any] = [None] * len(self._subjects)
        self._hashes = [0] * len(self._subjects)
        self._mutable: set[int] = set()  # positions of objects that may change in place
        return True

    def checksum(self, scaler: Any, memory_format: str, groups: Sequence[Any] = ()) -> Checksum:
        """Return the checksum of `groups`, by default those of the optimizer."""
        scale = None if scaler is None else scale_if_any(scaler)
        objects: list[Any] = [scale, memory_format]
        for group, keys in zip(groups or self._optimizer.param_groups, self._keys, strict=True):
            objects += map(group.get, keys)
        objects.append(self._grouping)
        if self._mutable or not all(map(is_, objects, self._objects)):
            for i, (new, old) in enumerate(zip(objects, self._objects, strict=True)):
                if new is not old or i in self._mutable:
                    self._values[i] = _comparable(new)
                    # Not `exact_digest`: with a scheduler, each step would pay for its calls.
                    self._hashes[i] = crc32(f"{i} {self._values[i]!r}".encode())
            self._objects = objects
            self._mutable = {i for i, x in enumerate(objects) if isinstance(x, _MUTABLE)}
            facts = list(zip(self._subjects, self._values, strict=True))
            self._checksum = Checksum(sum(self._hashes), facts, self._checksum.compare)
        return self._checksum


def _comparable(value: Any) -> Any:
    """Return a value whose repr is equal on all ranks if the value is; None if there is none."""
    if isinstance(value, torch.Tensor):
        return value.tolist() if value.is_cpu and value.numel() <= 16 else None
    if isinstance(value, (int, float, numpy.number)):
        return float(value)
    if isinstance(value, (tuple, list)):
        return [_comparable(item) for item in value]
    return value if isinstance(value, str) else None


class Sample(NamedTuple):
    """A checksum of weights, 0 if there is none, and the collective to call if the ranks differ."""

    checksum: int
    report: Callable[[], None]


class DriftCheck:
    """Notes a fault if the trained ones of `params` differ between the ranks of `comm`.

    Call `take` for each message that can carry a checksum, and `sample` whenever the weights should
    be equal. It counts the messages, not the steps, since a faulty rank may skip a step. On a GPU,
    a sample is sent one message later, so that the host need not wait for it. The first message,
    and each with a sample, also compares the dataset that a Sampler has begun to divide.

    Only the `reduced` ones must be equal. The rest are compared unless another method reduces them,
    or they differ by design: before they are first trained.
    """

    def __init__(
        self,
        params: Mapping[str, torch.Tensor],
        reduced: Sequence[torch.Tensor],
        comm: Comm,
        noun: str,
        faults: Faults,
    ) -> None:
        self.fired = self._due = False
        self.in_doubt = False  # from steps with unreduced gradients until the next comparison
        self._faults = faults
        self._noun = noun  # for a member of `comm`
        self._params = {name: p for name, p in params.items() if _can_sum(shard_of(p))}
        self._comm, self._names = comm, {id(p): name for name, p in self._params.items()}
        self._initial: dict[str, torch.Tensor] = {}  # sketches of those that we do not reduce
        self._used = set(reduced)  # and the others that get gradients, unlike a moving average
        self._hooks = ExitStack()
        _reduced[id(self)] = self._reduced = set(map(id, reduced))
        self._sketches: dict[str, HostCopy] = {}
        self._reads_late = any(param.device.type != "cpu" for param in reduced)
        self._postponed: dict[str, HostCopy] | None = None  # the sketches for the next message
        self._messages = 0
        self._steps: Counter[int] = Counter()  # since the last message, by the optimizer's id

    def add_outside(self, optimizer: Any, model: torch.nn.Module) -> None:
        """Also compare the parameters of `optimizer` that are not in `model`."""
        inside = set(map(id, model.parameters()))
        for number, group in enumerate(optimizer.param_groups):
            for index, param in enumerate(group["params"]):
                if id(param) not in inside and _can_sum(param):
                    self._params[f"optimizer.param_groups[{number}].params[{index}]"] = param

    def note_initial(self) -> None:
        """Call it in the first backward, when the program has initialized its model. Local."""
        hook = disable_dynamo(lambda param: self._used.add(param))
        for name, param in self._unclaimed().items():
            if id(param) not in self._reduced and param.is_leaf and not is_dtensor(param):
                self._initial[name] = sketch(param.detach().reshape(-1)[:SAMPLE_ELEMENTS])
                self._hooks.enter_context(param.register_post_accumulate_grad_hook(hook))

    def close(self) -> None:
        _reduced.pop(id(self), None)
        self._hooks.close()

    def sample(self, optimizer: Any, others: bool = False) -> None:
        """Read the parameters of `optimizer`, and perhaps the `others`, if that is due. Local."""
        if not self._due:
            return
        rest = self._unclaimed() if others else {}
        rest = {name: p for name, p in rest.items() if p in self._used or p.grad is not None}
        for name, param in (rest | self._trained_by(optimizer)).items():
            captures = param.is_cuda and torch.cuda.is_current_stream_capturing()
            if name in self._sketches or captures:
                continue
            flat = values_of(shard_of(param)).detach().reshape(-1)
            if flat.numel() > SAMPLE_ELEMENTS:
                blocks = flat.split(SAMPLE_ELEMENTS)
                flat = blocks[self._messages // DRIFT_INTERVAL % len(blocks)]
            self._sketches[name] = HostCopy(sketch(flat))

    def take(self) -> Sample | None:
        """Return what this message is to carry; None on all ranks if nothing is due. Local."""
        copies = self._sketches if self._due else None
        self._sketches = {}
        self._steps.clear()
        self._messages += 1
        self._due = self._messages % DRIFT_INTERVAL == 0 or self._messages in EARLY_SAMPLES
        if self._reads_late:
            copies, self._postponed = self._postponed, copies
        if self._messages == 1 and self._comm.size > 1:
            copies = {}
        if copies is None:
            return None
        sketches = {name: copy.result() for name, copy in copies.items() if copy.result().numel()}
        self.in_doubt &= not sketches
        data = checks.take_noted(self._comm)
        values = [torch.cat(list(sketches.values()))] if sketches else []
        checksum = exact_digest(data, *values) if data or values else 0
        return Sample(checksum, partial(self._report, sketches, data))

    def drop_postponed(self) -> None:
        """Forget a sample of weights that have turned out to differ for a good reason."""
        self._postponed = None

    def expect_message(self, optimizer: torch.optim.Optimizer) -> None:
        """Note a fault if `optimizer` keeps stepping with gradients, yet nothing is sent."""
        self._steps[id(optimizer)] += 1
        if self.in_doubt or self._steps[id(optimizer)] < UNREDUCED_STEPS:
            return
        if names := [name for name, p in self._trained_by(optimizer).items() if p.grad is not None]:
            self.in_doubt = True
            self._faults.note(
                "unreduced_gradients",
                f"the optimizer keeps stepping with unreduced gradients, first of {names[0]!r}, so "
                "the ranks train different models: call the DDP model itself, not its module, and "
                "run each step's last forward and backward outside no_sync()",
            )

    def _trained_by(self, optimizer: torch.optim.Optimizer) -> dict[str, torch.Tensor]:
        if self.fired or self._comm.size == 1:
            return {}
        params = parameters_of(optimizer)
        return {self._names[id(p)]: p for p in params if p.requires_grad and id(p) in self._names}

    def _unclaimed(self) -> dict[str, torch.Tensor]:
        """Return the trainable parameters that no other method keeps equal, in its own rounds."""
        if self.fired or self._comm.size == 1:
            return {}
        claimed = set(chain(*_reduced.copy().values())) - self._reduced
        return {n: p for n, p in self._params.items() if p.requires_grad and id(p) not in claimed}

    def _drop_per_rank(self) -> None:
        """Stop comparing the unreduced parameters if any began different. Collective.

        The bias of a layer of each rank's own may well begin as zeros on all of them.
        """
        own, self._initial = {name: x.cpu() for name, x in self._initial.items()}, {}
        names_differ = differing_ranks(self._comm.all_gather_object(exact_digest(sorted(own))))
        different, _ = compare_by_name(own, self._comm, same=_are_close)
        if names_differ or different:
            for name in own:
                self._names.pop(id(self._params.pop(name)), None)

    def _report(self, sketches: dict[str, torch.Tensor], data: str) -> None:
        if text := checks.describe_different_data(self._comm.all_gather_object(data)):
            self._faults.note("different_data", text, Disagreement)
        self._drop_per_rank()
        compared = {name: sketches[name] for name in self._params if name in sketches}
        different, _ = compare_by_name(compared, self._comm, same=_are_close)
        if self.fired or not different:
            return
        self.fired = True
        name, rank = min(different.items(), key=itemgetter(1))
        fact = f"{name!r} differs between {self._noun} 0 and {self._noun} {rank}"
        if id(self._params[name]) in self._reduced:
            text = f"the ranks have different models: a weight of {fact}. {CAUSES}"
            self._faults.note("different_models", text, Disagreement)
        elif self._comm.rank in (0, rank) and not refusals.is_allowed("different_models"):
            warn(f"parameter {fact}. {UNREDUCED}")  # it may be meant to, like a head for each rank


def _are_close(first: torch.Tensor, second: torch.Tensor) -> bool:
    return are_close(first, second, DRIFT_TOLERANCE)


def _can_sum(param: torch.Tensor) -> bool:
    return has_mean(values_of(param)) and param.itemsize > 1  # torch cannot sum float8


class ConsistencyCheck:
    """Chooses what the ranks compare at the end of each round."""

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        gradients: Gradients,
        comm: Comm,
        sync: SchedulerSync,
        drift: DriftCheck,
        user_options: UserOptions,
    ) -> None:
        compare = partial(check_equal, comm=comm, remedy=f": {REMEDY}")
        self.hyperparameters = OptionsChecksum(optimizer, compare)
        self._drift = drift
        self._user_options = user_options
        self._gradients = gradients
        self._comm = comm
        self._sync = sync

    def check_scaler_known(self) -> None:
        """Raise UsageError if the last step had a loss scale, but we were given no GradScaler."""
        if self._comm.size > 1:
            self._sync.require_scaler()

    def checksum(self, rounds: Any) -> Checksum | CombinedChecksum | None:
        """Return what this rank has used for this step; None if ranks may differ."""
        if self._comm.size == 1 or rounds.uneven:
            return None
        checksum = self._hyperparameter_checksum(rounds)
        sample = self._drift.take()
        if sample is None:
            return checksum
        return CombinedChecksum(checksum, sample.checksum, sample.report)

    def _hyperparameter_checksum(self, rounds: Any) -> Checksum:
        scaler = self._sync.scaler
        if rounds.local:  # each rank has its own loss scale, and its own estimates in the groups
            return self.hyperparameters.checksum(None, "", self._user_options.groups)
        if self._gradients.attendance.joining:  # ranks without batches do not call their scaler
            scaler = None
        return self.hyperparameters.checksum(scaler, self._gradients.places.format)
