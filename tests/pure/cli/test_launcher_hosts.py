"""`-H` and `--hostfile`: their notations, and which host gets how many ranks."""

import os
import re

import pytest

from mpitrain.cli.launcher import hosts
from mpitrain.errors import UsageError


def test_hosts_are_filled_in_order():
    slots = hosts.parse("b:2, a.site.org:4,c:4")
    assert list(hosts.fill(slots, 5).items()) == [("b", 2), ("a.site.org", 3)]


def test_a_hostfile_has_the_notation_of_horovod_of_mpich_or_of_pbs(tmp_path):
    (tmp_path / "hosts").write_text("# ours\r\na slots=2\r\nb:3  # new\n\nc\nc\nlocalhost\n")
    assert hosts.read(tmp_path / "hosts") == {"a": 2, "b": 3, "c": 2, os.uname().nodename: 1}


@pytest.mark.parametrize("entry", ["a:0", "a:two", "", "-oProxy", "a b"])
def test_a_wrong_entry_is_named(entry):
    with pytest.raises(UsageError, match=re.escape(f"{entry!r} is not a host")):
        hosts.parse(f"x:2,{entry}")


@pytest.mark.parametrize(
    "text, said",
    [
        (None, "No such file"),
        ("# none\n", "names no host"),
        ("a:1\nb slots 2\n", "line 2: 'b slots 2'"),
    ],
)
def test_a_wrong_hostfile_is_named(tmp_path, text, said):
    if text:
        (tmp_path / "hosts").write_text(text)
    with pytest.raises(UsageError, match=said):
        hosts.read(tmp_path / "hosts")


def test_an_endless_number_of_slots_is_refused():
    with pytest.raises(UsageError, match="is not a host with at least one slot"):
        hosts.parse("a:" + "9" * 5000)


def test_filling_adds_up_each_host_once():
    additions = []

    class Slots(int):
        def __radd__(self, other):
            additions.append(other)
            return int(self) + other

    assert len(hosts.fill({f"node{number}": Slots(2) for number in range(100)}, 200)) == 100
    assert len(additions) <= 100
