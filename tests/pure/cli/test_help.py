"""The help of the commands: their order, and one notation for defaults."""

import contextlib
import re

import pytest

from mpitrain import cli
from mpitrain.cli import inspect
from mpitrain.cli.bench.main import BENCHMARKS

COMMANDS = [
    *(name for name in cli.COMMANDS if name not in ("bench", "ckpt")),
    *(f"bench {name}" for name in BENCHMARKS),
    *(f"ckpt {name}" for name in inspect.COMMANDS),
    "simulate step",
    "simulate measure",
]


def help_of(command, capsys):
    with contextlib.suppress(SystemExit):
        cli.main([*command.split(), "-h"])
    return " ".join(capsys.readouterr().out.split())


def test_the_commands_stand_under_headings_and_those_that_start_a_run_first(capsys):
    assert cli.main(["--help"]) == 0
    groups = [text.splitlines() for text in capsys.readouterr().out.split("\n\n")[1:]]
    assert len(groups) > 1 and all(lines[0].endswith(":") for lines in groups)
    names = [line.split()[0] for lines in groups for line in lines[1:]]
    assert names[:2] == ["launch", "submit"] and sorted(names) == sorted(cli.COMMANDS)


def test_an_option_says_what_it_is_and_its_default(capsys):
    assert "RANK with tail: the rank to show (default: 0)" in help_of("jobs", capsys)


@pytest.mark.long
def test_defaults_have_one_notation(capsys):
    for command in COMMANDS:
        text = help_of(command, capsys).replace("ib100, default", "")  # the name of a machine
        assert not re.findall(r"(?<!\()default|\(default(?!: )|\([\d.]+\)", text), command
