"""128 real ranks on one node, in one launch: init, collectives, a stall and a failure."""

import re

import pytest
from launched import Launch

RANKS = 128


@pytest.mark.rare
def test_many_ranks_compute_right_and_name_a_late_and_a_failed_rank(environ, tmp_path):
    go_on = tmp_path / "go-on"
    environ["MPITRAIN_WARN_AFTER"] = "5"
    with Launch(RANKS, "many_ranks.py", [go_on], (), environ, tmp_path) as launched:
        launched.wait_for("in await_late_rank", errors=True)
        go_on.touch()
        ended = launched.finish()

    output, errors = "\n".join(ended.output), "\n".join(ended.errors)
    assert f"{RANKS} ranks, by node" in output and "collectives are right" in output, ended
    (stall,) = (line for line in ended.errors if "in await_late_rank" in line)
    late = RANKS - 2
    assert re.search(rf"not arrived: rank {late}; rank {late} on .*many_ranks.py", stall), ended
    calls, seconds = re.search(r"(\d+) calls to .* of (\S+) s", output).groups()
    assert int(calls) <= 12 * float(seconds), ended  # of all ranks together
    failed = rf"rank {RANKS // 2 + 1} of {RANKS} .*ValueError: a bad batch"
    assert ended.code == 1 and re.search(failed, ended.errors[-1]), ended
    assert errors.count("Traceback") == 1, ended
