"""The public methods of what `register_compression` and `register_synchronizer` return."""

from contextlib import AbstractContextManager
from typing import Any

from mpitrain.optim.hooks.step_hooks import StepHooks
from mpitrain.optim.method.dcp_state import Stateful
from mpitrain.utils.checkpointable import Checkpointable
from mpitrain.utils.torch_compat import never_compile
from mpitrain.utils.traffic import Traffic


class RegisteredState:
    """The base of `DDPState` and `FSDPState`, whose constructors register a `Method`."""

    collective_state = True  # `Checkpoints` saves `full_state_dict()` once, not a state per rank

    def __init__(self, hooks: StepHooks) -> None:
        self.method = hooks.method
        self.comm: Any = hooks.method.comm
        self._hooks = hooks  # the method holds them only weakly

    @property
    def traffic(self) -> Traffic:
        """The bytes that this rank has sent, compared with dense gradients in every step."""
        return self.method.traffic

    @property
    def in_sync(self) -> bool:
        """False within a round of local steps, and once the replicas were found to differ."""
        return self.method.in_sync

    def averaged_model(self) -> AbstractContextManager[None]:
        """Return a context for evaluation, which changes no bit of the training that follows.

        All ranks must enter it. See `DistributedOptimizer.averaged_model`.
        """
        return self.method.averaged_model()

    @never_compile
    def synchronize(self) -> None:
        """End the round of local steps, so that all ranks have the same model. Collective."""
        self.method.synchronize()

    def state_dict(self) -> dict[str, Any]:
        """Return this rank's residuals, outer momentum and position in the round. Local.

        As in torch, tensors may be references. Save one state dict per rank. Under FSDP2 the
        tensors are plain ones, and load on the same shard only.
        """
        return self.method.state_dict()

    def full_state_dict(self) -> dict[str, Any]:
        """Return a state dict that is equal on all ranks, and loads on any number of them.

        All ranks must call it. It ends a round of local steps and averages the per-rank state, the
        optimizer's too, so take the state dicts of model and optimizer afterwards. Under FSDP2 the
        per-parameter state is in DTensors, and loads on any mesh.
        """
        self.method.note_program_saves()
        return self.method.full_state_dict()

    def stateful(self) -> Stateful:
        """Return an object for another library's checkpoints, to save beside model and optimizer.

        It resumes exactly, and loads on other ranks or meshes. A save ends a round of local steps.
        If the program has only copies of the weights from before that, the next step raises.
        """
        return self.method.stateful()

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load the result of `state_dict` or `full_state_dict`, on all ranks.

        State that this method does not use is dropped, and logged at level INFO.
        """
        self.method.load_state_dict(state_dict)

    def register_for_checkpointing(self, accelerator: Any) -> None:
        """Let `save_state` and `load_state` of Accelerate's `accelerator` resume exactly."""
        from mpitrain.optim.hooks.accelerate_state import register_for_checkpointing

        register_for_checkpointing(self, accelerator)

    def close(self) -> None:
        """Synchronize, and let the model average dense gradients again. Collective.

        Further calls do nothing. `traffic` and `state_dict` remain available.
        """
        self.method.close()

    def __checkpoint__(self) -> Checkpointable:
        return self.method
