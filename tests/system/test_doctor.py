"""`mpitrain doctor --mpi` in ranks: what it tells, and that a staged fault ends in exit code 1."""

import json

import pytest
from launched import mpitrain

DOCTOR = ("launch", "-n", 2, "--no-tag-output", "-m", "mpitrain", "doctor", "--mpi")


@pytest.mark.long
def test_ranks_are_compared_and_one_of_them_tells(environ, tmp_path):
    told = mpitrain(*DOCTOR, "--json", "--directory", tmp_path, environ=environ, code=0)
    report = json.loads(told.stdout)
    assert [rank["rank"] for rank in report["facts"]] == [0, 1]
    assert len({rank["code"] for rank in report["facts"]}) == 1
    assert abs(report["facts"][1]["clock"]) < 0.5, "both ranks read the same clock"
    assert {f["check"]: f["verdict"] for f in report["findings"]}["world"] == "PASS"
    assert list(tmp_path.iterdir()) == []


@pytest.mark.long
def test_a_directory_that_cannot_be_written_fails(environ):
    told = mpitrain(*DOCTOR, "--directory", "/proc", environ=environ)
    assert told.returncode == 1
    assert "FAIL  directory" in told.stdout and "--directory" in told.stdout
