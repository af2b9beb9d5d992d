"""The README is true: its diff is a program that runs."""

import pytest
from launched import Launch
from support.readme import program

AFTER = "\nprint('steps', step, 'weights', *model.weight.flatten().tolist())\n"


def test_the_loop_before_the_diff_runs():
    names = {}
    exec(program("-"), names)
    assert names["optimizer"].state[names["model"].weight]["step"] == 100


@pytest.mark.long
def test_the_loop_after_the_diff_runs_on_two_ranks_and_goes_on_with_one(environ, tmp_path):
    script = tmp_path / "train.py"
    code = program("+").replace("% 1000", "% 30").replace("runs/mine", str(tmp_path / "mine"))
    script.write_text(code + AFTER)
    printed = []
    for ranks in (2, 1):  # it may go on with fewer
        folder = tmp_path / str(ranks)
        folder.mkdir()
        with Launch(ranks, [str(script)], (), (), environ, folder) as started:
            ended = started.finish()
        assert ended.code == 0, ended
        printed.append({line[4:] for line in ended.output})
    assert len(printed[0]) == 1 and printed[0].pop().startswith("steps 100 ")
    assert printed[1].pop().startswith("steps 100 ")  # from 90 on: the rest of the last epoch
    assert not printed[1]
