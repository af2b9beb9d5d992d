"""The README is true: its diff leads from a program that runs to jobs/examples/loop.py."""

import re
from pathlib import Path

import pytest
from launched import Launch
from support.readme import LOOP, program

from mpitrain import cli

README = (Path(__file__).resolve().parents[2] / "README.md").read_text()
INIT = "comm = mt.init()"  # above it, loop.py defines what the README takes for granted
AFTER = "\nprint('steps', step, 'weights', *model[2].weight.flatten().tolist())\n"


def side_of_diff(sign):
    diff = re.search("```diff\n(.*?)```", README, re.DOTALL)[1].splitlines()
    return "\n".join(line[1:] for line in diff if line.startswith((" ", sign)))


def statements(source):
    """Return the lines of a program, without comments, blank lines and the prints of rank 0."""
    source = re.sub(r" *if comm.rank == 0.*:\n *print\(.*| *#.*", "", source)
    return [line for line in source.splitlines() if line]


def test_the_loop_after_the_diff_is_the_first_example():
    imports, shown = side_of_diff("+").split(INIT)
    definitions, loop = LOOP.split(INIT)
    assert set(statements(imports)) <= set(statements(definitions))
    assert statements(shown) == statements(loop)


def test_the_loop_before_the_diff_runs():
    names = {}
    exec(program(640).partition(INIT)[0] + side_of_diff("-"), names)
    assert names["optimizer"].state[names["model"][0].weight]["step"] == 100


@pytest.mark.long
def test_the_loop_after_the_diff_runs_on_two_ranks_and_goes_on_with_one(environ, tmp_path, capsys):
    script = tmp_path / "train.py"
    code = program(640).replace("% 1000", "% 30").replace("runs/mine", str(tmp_path / "mine"))
    script.write_text(code + AFTER)
    printed = []
    for ranks, greeting in (2, "starting a new run"), (1, "resuming from step 100"):
        folder = tmp_path / str(ranks)
        folder.mkdir()
        with Launch(ranks, "strict.py", [script], (), environ, folder) as started:
            ended = started.finish()
        assert ended.code == 0, ended
        assert "".join(ended.output).count(greeting) == 1, ended
        printed.append({line[4:] for line in ended.output if "weights" in line})
    assert len(printed[0]) == 1 and printed[0].pop().startswith("steps 100 ")
    assert printed[1].pop().startswith("steps 100 ")
    assert not printed[1]
    assert cli.main(["report", str(tmp_path / "mine")]) == 0
    assert "step 100, loss " in capsys.readouterr().out
