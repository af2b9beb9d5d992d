"""`mpitrain doctor --mpi` in ranks: what it tells, and that a staged fault ends in exit code 1."""

import json
from pathlib import Path

import pytest
from launched import mpitrain

DOCTOR = ("launch", "-n", 2, "--no-tag-output", "-m", "mpitrain", "doctor", "--mpi")


@pytest.mark.smoke
@pytest.mark.long
def test_ranks_are_compared_and_one_of_them_tells(environ, tmp_path):
    told = mpitrain(*DOCTOR, "--json", "--directory", tmp_path, environ=environ, code=0)
    report = json.loads(told.stdout)
    assert [rank["rank"] for rank in report["facts"]] == [0, 1]
    assert len({rank["code"] for rank in report["facts"]}) == 1
    assert abs(report["facts"][1]["clock"]) < 0.5, "both ranks read the same clock"
    assert {f["check"]: f["verdict"] for f in report["findings"]}["world"] == "PASS"
    assert report["device_transports"] == [] or report["facts"][0]["gpus"]
    assert list(tmp_path.iterdir()) == []


@pytest.mark.long
def test_a_transport_that_hangs_crashes_or_is_wrong_does_not_stop_the_others(environ, tmp_path):
    program = Path(__file__).parent / "programs" / "doctor_with_faults.py"
    options = ("--json", "--directory", tmp_path, "--transport-timeout", 10)
    told = mpitrain(*DOCTOR[:4], program, *options, environ=environ, code=0)
    nccl, staging, waits, aware, ipc = json.loads(told.stdout)["device_transports"]
    assert nccl["cause"].startswith("hangs: no answer after 10 s")
    assert waits["cause"] == "wrong: broadcast on rank 1"
    assert aware["cause"].startswith("crashes") and "rank 1" in aware["cause"]
    assert staging["status"] == ipc["status"] == "passed"
    links = [Path("/proc", path.stem, "exe") for path in tmp_path.glob("*.pid")]
    assert links and not any(link.exists() for link in links)
