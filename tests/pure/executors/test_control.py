"""The control word of one rank, on a lane that answers with what it was sent; no MPI."""

from types import SimpleNamespace

import pytest

from mpitrain.comm import threaded
from mpitrain.errors import Disagreement
from mpitrain.executors.engine.control import Control


class Interrupted(Exception):
    """What a signal's handler raises."""


class Echo:
    """A lane of one rank, whose first waits end as `waits` says."""

    def __init__(self, *waits):
        self.waits, self.sent = list(waits), []

    def all_reduce(self, flat, op, what):
        self.sent.append(flat.copy())
        return self

    def wait(self):
        if self.waits:
            raise self.waits.pop()


def test_a_wish_between_the_start_and_the_end_of_a_word_is_in_the_next():
    control = Control(Echo(), [SimpleNamespace(digest=0)])
    control.start()
    control.save = True
    assert [control.finish().save for _ in range(3)] == [False, True, False]


def test_an_interrupted_word_is_awaited_again_and_not_sent_twice():
    lane = Echo(Interrupted())
    control = Control(lane, [SimpleNamespace(digest=0)])
    control.stop = True
    with pytest.raises(Interrupted):
        control.finish()
    assert control.finish().stop
    assert len(lane.sent) == 1


def test_a_question_between_two_steps_leaves_wishes_to_the_next_word():
    control = Control(Echo(), [SimpleNamespace(digest=0)])
    control.finish("lane")
    control.save = True
    assert not control.anyone("lane", False)
    assert control.saves == 0
    assert control.finish("lane")[:2] == (False, True)
    assert control.saves == 1


def test_an_interrupted_question_is_awaited_again():
    lane = Echo()
    control = Control(lane, [SimpleNamespace(digest=0)])
    control.finish("lane")
    lane.waits = [Interrupted()]
    with pytest.raises(Interrupted):
        control.anyone("lane", False)
    assert not control.anyone("lane", True)  # as it was asked
    assert control.anyone("lane", True)  # under way: this is the word of the next step
    assert control.anyone("lane", False)
    control.finish("lane")
    assert len(lane.sent) == 3


@pytest.mark.parametrize(
    "size, said",
    [
        (2, "the ranks have not made the same calls"),
        (3, "rank 1 of 3: this rank has not made the same calls as the others"),
    ],
)
def test_the_rank_that_has_made_other_calls_is_named_on_all(size, said):
    def program(comm):
        control = Control(
            threaded.ControlChannel(comm, "control"),
            [SimpleNamespace(digest=comm.rank == 1)],
            place=(comm.rank, size),
        )
        control.finish()
        with pytest.raises(Disagreement, match=f"^{said} since the last step"):
            control.finish()

    threaded.run(size, program)


def test_only_rank_0_looks_for_a_request(tmp_path):
    (tmp_path / "stop").touch()
    (tmp_path / "save").touch()
    words = [Control(Echo(), [], str(tmp_path), (rank, 3)).finish() for rank in (2, 1, 0)]
    assert [(word.stop, word.save) for word in words] == [(False, False)] * 2 + [(True, True)]
