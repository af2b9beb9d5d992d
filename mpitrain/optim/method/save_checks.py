"""Helps the checks of a method: one warning for each fault, and a call in the first backward."""

from collections.abc import Callable, Sequence

from torch import Tensor

from mpitrain.errors import ResultWarning
from mpitrain.utils.dtensors import is_dtensor
from mpitrain.utils.torch_compat import never_compile
from mpitrain.utils.user_code import warn


class SaveChecks:
    """Warns once of each fault, if `warns`. The first backward calls `on_first_backward`."""

    def __init__(
        self, params: Sequence[Tensor], on_first_backward: Callable[[], None], warns: bool
    ) -> None:
        self.warns = warns
        self.given: set[str] = set()
        self._on_first_backward = [on_first_backward]
        # A hook on every parameter would slow each backward. FSDP2's reducer calls us itself.
        trained = [param for param in params if param.requires_grad and not is_dtensor(param)]
        sample = {*trained[:: len(trained) // 3 + 1], *trained[-1:]}
        self._handles = [x.register_post_accumulate_grad_hook(self.note_backward) for x in sample]

    @never_compile
    def note_backward(self, _: object = None) -> None:
        while self._on_first_backward:
            self._on_first_backward.pop()()

    def warn_once(self, text: str, category: type[Warning] = ResultWarning) -> None:
        if self.warns and text not in self.given:
            self.given.add(text)
            warn(text, category)

    def close(self) -> None:
        while self._handles:
            self._handles.pop().remove()
