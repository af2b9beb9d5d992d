"""What is prepared for the native runner: how it calls the library."""

from types import SimpleNamespace

import pytest

from mpitrain.executors.runners.prepared import AT_ONCE, BRIEFLY, PATIENTLY, NativeCall, Prepared


def library(called, name, **more):
    return SimpleNamespace(
        mt_begin=lambda _: called.append(name),
        mt_briefly=lambda _: called.append(name),
        mt_again=lambda _: called.append(name),
        **more,
    )


@pytest.mark.parametrize(
    "polite, rests, brief",
    [
        (20e-6, True, "held"),
        (20e-6, False, "free"),
        (
            0.0,
            True,
            "free",
        ),  # another process would have the core, and no thread of this one Python
    ],
)
def test_pythons_lock_is_held_only_where_a_call_keeps_its_core_for_a_moment(polite, rests, brief):
    called = []
    runner = SimpleNamespace(
        library=library(called, "free", held=library(called, "held")), polite=polite
    )
    prepared = Prepared(runner, SimpleNamespace(rests=rests), (), NativeCall())
    assert all(prepared.start(64, way) for way in (AT_ONCE, BRIEFLY, PATIENTLY))
    assert called == [brief, brief, "free"]
