"""The rounds of `LeanDiLoCo`: those of `Averaging`, which also keep the optimizer's scale right."""

from collections.abc import Sequence
from typing import Any

from mpitrain.synchronizers.lean.noise import NO_TERMS, NoiseEstimate
from mpitrain.synchronizers.lean.settings import LeanSettings
from mpitrain.synchronizers.lean.shared_moments import SharedMoments
from mpitrain.synchronizers.local_steps.averaging import Averaging, OuterUpdate, Period
from mpitrain.synchronizers.local_steps.events import IDLE, Event
from mpitrain.synchronizers.local_steps.rank_status import Summary
from mpitrain.synchronizers.rounds import Tools

SHARING_STEPS = 16  # between two exchanges of the second moments' means


class LeanAveraging(Averaging):
    """Measures `noise` in each round, and shares the second moments of the Adams in `settings`."""

    def __init__(
        self,
        tools: Tools,
        every: int,
        outer: OuterUpdate,
        parts: int,
        delay: int,
        noise: NoiseEstimate,
        settings: LeanSettings,
    ) -> None:
        super().__init__(tools, Period(every), outer, parts, delay)
        self._noise, self._settings = noise, settings
        self._shared_moments = SharedMoments(tools)
        self._sharing_rounds = max(1, SHARING_STEPS // every)

    def status_terms(self, event: Event) -> Sequence[float]:
        # An idle rank does not know the event yet. Before others, the noise may be on the GPU.
        noise = self._noise.status_terms() if event in (self._last_send, IDLE) else NO_TERMS
        return *super().status_terms(event), *noise

    def run(self, event: Event, summary: Summary | None) -> None:
        if event != self._last_send or summary is None:
            super().run(event, summary)
            return
        self._noise.update(summary.sums[-len(NO_TERMS) :])
        if (self._rounds + 1) % self._sharing_rounds == 0:
            self.share_moments()
        super().run(event, summary)
        self._noise.end_round()

    def share_moments(self, for_save: bool = False) -> None:
        """See `SharedMoments`. Collective."""
        self._shared_moments.share(self._settings.adam_states(), for_save)

    def gather_state(self) -> None:
        super().gather_state()
        self._noise.equalize()

    def state_dict(self) -> dict[str, Any]:
        return {**super().state_dict(), "noise": self._noise.state_dict()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        super().load_state_dict(state)
        self._noise.load_state_dict(state.get("noise", {}))
