"""Local SGD: ranks take several local steps, then average their models."""

from collections.abc import Callable
from dataclasses import dataclass, field

from mpitrain.errors import UsageError
from mpitrain.synchronizers import checks
from mpitrain.synchronizers.local_steps.averaging import Averaging, OuterUpdate, Period
from mpitrain.synchronizers.local_steps.local_base import LocalRounds
from mpitrain.synchronizers.rounds import EveryStep, JobGroup, Rounds, Tools


@dataclass(frozen=True)
class LocalSGD:
    """Average the parameters every few steps instead of the gradients in every step.

    Sources: Stich, Local SGD converges fast and communicates little (ICLR 2019); for `start`, Lin
    et al., Don't use large mini-batches, use local SGD (ICLR 2020); for `grow`, Spiridonoff et al.
    (2021); for `loss`, Wang and Joshi, Adaptive communication strategies (arXiv 1810.08313).

    **Saves.** A save averages the optimizer's state and any residuals, uncompressed. A second save
    without a step between sends only what you have changed or loaded. `close()` sends as much as a
    save, but `DistributedOptimizer` leaves out the residuals.

    **Divided state.** With `between="nodes"`, here and in the other synchronizers, the method's
    state has as many shares as the smallest node has ranks. These calls build whole tensors, which
    stay in host memory until the next step:

    - `full_state_dict()`, `stateful()` and `load_state_dict()` build the outer momentum and the
      residual on every rank. So do `Checkpoints` and Lightning without `keep_divided=True`.
    - `synchronize()` builds the outer momentum. It also builds the residual if no step has followed
      a save or a load.
    - A save of Transformers' Trainer, or of Lightning with `keep_divided=True`, builds both on the
      first rank of each node.

    The state is not divided in reproducible mode, with a compressor of your own or one that is not
    hierarchical, or with an embedding that has `max_norm`. Nor is it if the parameters are on
    several devices or share memory.

    **Over NCCL**, a node's gradients wait behind a delayed exchange between the nodes, which then
    overlaps at most one step. To avoid that, give DDP an NCCL group of each node's ranks, and pass
    the synchronizer to `DistributedOptimizer` without `between`. That was tested only with gloo.

    Args:
        every: Steps per round; traffic and waiting fall to 1/every. With longer rounds the replicas
            drift further and training needs more samples. 8 is conservative.
        start: Initial steps that average gradients (post-local SGD).
        grow: Steps added to each successive round.
        waiting: Choose the period so that communication takes this fraction of the time, such as
            0.1. The first rounds have `every` steps and are timed.
        loss: A function that returns the latest loss. Rounds shorten as it falls (AdaComm).
        moments: Also average the optimizer state every this many rounds; 0 for only at a save.
        between: "nodes" averages gradients within each node in every step, and parameters between
            nodes in every round. Use it for fast nodes on a slow network. A node's ranks then
            divide the method's copies of the parameters. A `SharedRun` averages between jobs.

    Raises:
        UsageError: If an option is invalid, or several of `grow`, `waiting` and `loss` are set.

    Example:
        `mt.DistributedOptimizer(optimizer, model, synchronizer=mt.LocalSGD(every=16))`
    """

    every: int = 8
    start: int = 0
    grow: int = 0
    waiting: float | None = None
    loss: Callable[[], float] | None = field(default=None, repr=False)
    moments: int = 0
    between: str | JobGroup = "ranks"

    def __post_init__(self) -> None:
        checks.steps(self, every=1, start=0, grow=0, moments=0)
        checks.between_nodes(self)
        if self.waiting is not None:
            checks.in_range(self, waiting=(0.001, 1))
        if self.loss is not None and not callable(self.loss):
            advice = "give a function without arguments that returns the last loss, as a number"
            raise checks.option_error(self, "loss", advice)
        if (self.grow > 0) + (self.waiting is not None) + (self.loss is not None) > 1:
            raise UsageError(
                "LocalSGD: grow, waiting and loss each set the period; give one of them"
            )

    @property
    def supports_shards(self) -> bool:
        """A measured period would differ between the shards."""
        return self.waiting is None and self.loss is None and self.between == "ranks"

    def rounds(self, tools: Tools) -> Rounds:
        fixed = not self.grow and self.waiting is None
        if self.every == 1 and fixed or checks.single_replica(self, tools.comm):
            return EveryStep()
        period = Period(self.every, self.grow, self.waiting, self.loss)
        outer = OuterUpdate(tools.divide_state())
        method = Averaging(tools, period, outer, moments=self.moments)
        return LocalRounds(tools, method, self.start, self.loss)
