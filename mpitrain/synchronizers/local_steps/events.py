"""The events of local steps: what the ranks do together after an update.

A rank announces its event with its status, so that a rank without batches can take part in it.
"""

from typing import Literal, NamedTuple, get_args

EventName = Literal[
    # `LocalRounds` runs these itself.
    "idle",  # the rank is out of batches, and follows the others
    "finish",  # `synchronize()` or a save ends the round early
    "end_round",  # the round is complete; a request to save or stop now takes effect
    # A `LocalMethod` runs these.
    "send",  # launch an exchange, and without a delay also apply its result
    "apply",  # wait for a delayed exchange, and apply its result
    "barrier",  # only wait for the other ranks
    "unfreeze",  # take in the parameters that have become trainable
]
_NAMES: tuple[EventName, ...] = get_args(EventName)


class Event(NamedTuple):
    """What the ranks do together after a local step.

    Attributes:
        name: "send" launches an exchange, and "apply" applies a delayed one. "end_round" lets a
            request to save or stop take effect. `EventName` lists the others.
        fragment: Which part of the parameters, if a method sends them in several.
    """

    name: EventName
    fragment: int = 0

    def encode(self) -> int:
        """Return a number for an all-reduce. `LocalRounds`' own events have the lowest."""
        return self.fragment * len(_NAMES) + _NAMES.index(self.name)

    @staticmethod
    def decode(number: int) -> Event:
        fragment, position = divmod(number, len(_NAMES))
        return Event(_NAMES[position], fragment)


IDLE = Event("idle")
FINISH = Event("finish")
END_ROUND = Event("end_round")
SEND = Event("send")
BARRIER = Event("barrier")
UNFREEZE = Event("unfreeze")
