"""What the synchronizer asks of lanes and of the work that a part did last; no MPI."""

from types import SimpleNamespace

import pytest

from mpitrain.transports.bsp import BSP


class Noted:
    """A lane, and a Work, that note what they are asked."""

    ended, crossing = False, None

    def __init__(self, log, name):
        self.log, self.name = log, name

    def wait(self, timeout=None, block=False):
        self.log.append((self.name, "wait", block))

    def bind(self, collective, *args, **options):
        return SimpleNamespace(start=lambda: self.log.append((self.name, collective, None)))


@pytest.mark.parametrize(
    "verb, collective", [("start", "all_reduce"), ("scatter", "reduce_scatter")]
)
def test_a_part_leaves_once_its_last_result_is_there(verb, collective):
    """Else the host could be any number of steps ahead of a device, and hold as much memory."""
    log = []
    part = SimpleNamespace(
        work=Noted(log, "work"),
        bucket=SimpleNamespace(slots=[1]),
        span=None,
        what="",
        bounds=None,
        bound={},
    )
    getattr(BSP(Noted(log, "lane")), verb)(part)
    assert log == [("work", "wait", True), ("lane", collective, None)]


def test_flags_have_a_lane_of_their_own_if_there_is_one():
    log = []
    for synchronizer in (
        BSP(Noted(log, "lane"), flags=Noted(log, "flags")),
        BSP(Noted(log, "lane")),
    ):
        synchronizer.start(
            SimpleNamespace(
                work=None, bucket=SimpleNamespace(slots=[]), span=None, what="", bound={}
            )
        )
    assert [name for name, *_ in log] == ["flags", "lane"]
