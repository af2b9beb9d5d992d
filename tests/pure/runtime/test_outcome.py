"""What becomes of a run: the file, the verdicts, and when it is not worth another start."""

import os
import time
from types import SimpleNamespace

import pytest

from mpitrain.cli.launcher import jobs, limit, verdict
from mpitrain.runtime import launch
from mpitrain.runtime.cause import Cause
from mpitrain.runtime.preemption import outcome
from mpitrain.runtime.preemption.outcome import DONE, FAILED, REQUEUE, STOP, Outcome
from mpitrain.runtime.records import Failure

REQUEUED = Outcome(REQUEUE, "rank 1 was killed")


def test_a_shell_reads_the_verdict_from_the_first_line_and_the_reason_from_the_second(tmp_path):
    outcome.write(tmp_path, Outcome(STOP, "two\nlines"))
    assert (tmp_path / "outcome").read_text() == "stop\ntwo lines\n"
    assert outcome.read(tmp_path) == Outcome(STOP, "two lines")
    assert os.listdir(tmp_path) == ["outcome"], "nothing unfinished is left"


@pytest.mark.parametrize("text", ["", "maybe\n", "\ndone\n"])
def test_a_file_that_is_no_outcome_is_none(tmp_path, text):
    (tmp_path / "outcome").write_text(text)
    assert outcome.read(tmp_path) is None
    outcome.clear(tmp_path)
    assert outcome.read(tmp_path) is None and os.listdir(tmp_path) == []


def test_a_directory_that_refuses_hides_no_other_error():
    outcome.write("/proc/none", Outcome(DONE))
    assert outcome.read("/proc/none") is None and outcome.read_saved("/proc/none") == (0, 0.0)


def test_each_start_notes_the_step_that_was_saved_then(tmp_path):
    for step in (0, 40, 40):
        outcome.write_saved(tmp_path, step, 1.5)
        outcome.note_start(tmp_path)
    assert outcome.starts(tmp_path) == [0, 40, 40]
    assert outcome.read_saved(tmp_path) == (40, 1.5)


def test_a_start_that_loads_another_directorys_checkpoint_begins_there(tmp_path):
    outcome.note_start(tmp_path)
    outcome.correct_start(tmp_path, 120)
    assert outcome.starts(tmp_path) == [120]
    assert outcome.was_idle(tmp_path) == 120, "no later step was saved"
    outcome.write_saved(tmp_path, 150)
    assert outcome.was_idle(tmp_path) == 0
    outcome.note_start(tmp_path)
    assert outcome.starts(tmp_path) == [120, 150]
    assert outcome.was_idle(tmp_path) == 0, "it has loaded nothing"


def test_the_starts_of_release_af840808_are_counted_and_continued(tmp_path):
    (tmp_path / "starts").write_text("0 requeued\n0\n40 loaded\n")
    assert outcome.counted_starts(tmp_path) == [0, 40]
    outcome.note_advanced(tmp_path)
    assert outcome.counted_starts(tmp_path) == [40] and outcome.starts(tmp_path) == [0, 0, 40]


def test_a_finished_run_that_is_started_again_gets_advice_for_any_program(tmp_path, capsys):
    verdict.begin(tmp_path)
    outcome.correct_start(tmp_path, 120)
    records = SimpleNamespace(processes={}, failures={})
    job = SimpleNamespace(run_dir=tmp_path, ending=None, first=None, records=records)
    assert verdict.settle(job, 0) == 0
    printed = capsys.readouterr().err
    assert "no step after 120" in printed and "steps or epochs" in printed and "mt." not in printed


@pytest.mark.parametrize(
    "loaded, saved, heeded, code, said",
    [
        (0, 0, outcome.SIGNALLED, 0, ""),
        (0, 0, outcome.POLLED, 0, ""),
        (0, 0, outcome.UNHANDLED, 143, "this stop saved nothing; to keep"),
        (120, 120, outcome.POLLED, 0, "this stop saved nothing after step 120"),
        (120, 150, outcome.POLLED, 0, "step 150 is saved"),
        (0, 0, "", 0, "did not act on the request"),
    ],
)
def test_a_stop_says_what_was_saved(tmp_path, capsys, loaded, saved, heeded, code, said):
    verdict.begin(tmp_path)
    if loaded:
        outcome.correct_start(tmp_path, loaded)
        outcome.write_saved(tmp_path, saved)
    outcome.ask(tmp_path, STOP, "")
    outcome.note(tmp_path, outcome.HEEDED, heeded)
    records = SimpleNamespace(processes={0: None}, failures={})
    ending = (0.0, code, "ended by SIGTERM") if code else None
    job = SimpleNamespace(run_dir=tmp_path, ending=ending, first=None, records=records)
    assert verdict.settle(job, code) == (code or (76 if heeded else 0))
    lines = capsys.readouterr().err.splitlines()
    assert len(lines) == bool(said) and all(said in line for line in lines)


@pytest.mark.parametrize(
    "began, saved, expected",
    [
        ([0], 0, REQUEUE),
        ([0, 0], 0, REQUEUE),
        ([0, 0, 0], 0, STOP),
        ([0, 0, 0], 5, REQUEUE),
        ([0, 40, 40, 40], 40, STOP),
        ([0, 40, 40, 40], 41, REQUEUE),
        ([0, 0, 40], 40, REQUEUE),
    ],
)
def test_two_restarts_without_a_new_step_are_enough(began, saved, expected):
    result = outcome.worth_another(REQUEUED, began, saved)
    assert result.verdict == expected
    assert expected == REQUEUE or f"after {saved} " in result.why and REQUEUED.why in result.why


@pytest.mark.parametrize("told", [DONE, STOP, FAILED])
def test_other_verdicts_stand_however_often_the_run_started(told):
    assert outcome.worth_another(Outcome(told), [0] * 9, 0).verdict == told


def cause(rank, code):
    return Cause(rank, "node2", "was ended by SIGKILL (9)", "", code)


def failure(kind):
    return {1: Failure(1, "node2", 0.0, kind, "words", "", 1)}


@pytest.mark.parametrize(
    "how, expected",
    [
        ({"left": Outcome(DONE), "code": 0}, DONE),
        ({"left": Outcome(REQUEUE), "code": 0}, REQUEUE),
        ({"left": Outcome(REQUEUE), "code": 137, "cause": cause(1, 137)}, REQUEUE),
        ({"code": 0}, DONE),
        ({"code": 0, "asked": Outcome(REQUEUE, "warned by SIGUSR1")}, REQUEUE),
        ({"code": 0, "asked": Outcome(STOP)}, STOP),
        ({"left": Outcome(DONE), "code": 0, "asked": Outcome(STOP)}, DONE),
        ({"code": 137, "cause": cause(1, 137)}, REQUEUE),
        ({"code": 1, "cause": cause(1, 0)}, REQUEUE),
        ({"code": 9}, REQUEUE),
        ({"code": 3, "cause": cause(1, 3)}, FAILED),
        ({"code": 1, "cause": cause(1, 1), "failures": failure("ValueError")}, FAILED),
        ({"code": 1, "cause": cause(1, 1), "failures": failure("UsageError")}, FAILED),
        ({"code": 1, "cause": cause(1, 1), "failures": failure("Timeout")}, REQUEUE),
        ({"code": 1, "cause": cause(1, 1), "failures": failure("PeerFailed")}, REQUEUE),
        (
            {
                "code": 1,
                "cause": cause(1, 1),
                "failures": failure("Disagreement"),
                "signalled": True,
                "asked": Outcome(REQUEUE),
            },
            REQUEUE,
        ),
        (
            {
                "code": 1,
                "cause": cause(1, 1),
                "failures": failure("OSError"),
                "asked": Outcome(REQUEUE),
            },
            FAILED,
        ),
        ({"code": 130, "ended_by_us": "ended by a second interrupt"}, STOP),
    ],
    ids=str,
)
def test_a_fault_of_the_world_is_run_again_and_a_defect_is_not(how, expected):
    given = {"left": None, "cause": None, "failures": {}, "ended_by_us": "", **how}
    assert verdict.decide(**given).verdict == expected


@pytest.mark.parametrize(
    "asked, heeded, code, expected",
    [
        (None, False, "", None),
        (REQUEUE, False, "", None),
        (REQUEUE, True, "", REQUEUE),
        (None, False, "75", REQUEUE),
        (None, False, "76", STOP),
        (REQUEUE, False, "75", REQUEUE),
        (STOP, True, "75", STOP),
        (REQUEUE, True, "76", STOP),
    ],
)
def test_a_request_counts_only_if_the_program_acted_on_it(asked, heeded, code, expected):
    result = verdict.acted_on(asked and Outcome(asked), heeded, code)
    assert (result and result.verdict) == expected


@pytest.fixture
def squeue(tmp_path, monkeypatch):
    """Slurm's, that knows of a job which ends in an hour, and prints times as it is asked to."""
    program = tmp_path / "squeue"
    program.write_text("#!/bin/sh\ndate -d '+1 hour' +${SLURM_TIME_FORMAT:-%Y-%m-%dT%H:%M:%S}\n")
    program.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    for name in ("MPITRAIN_JOB_END", "SLURM_JOB_END_TIME", "SLURM_ARRAY_JOB_ID"):
        monkeypatch.delenv(name, raising=False)


@pytest.mark.parametrize(
    "variables",
    [
        {},
        {"SLURM_TIME_FORMAT": "%H:%M"},
        {"SLURM_JOB_END_TIME": "1700000000"},  # from before the limit was raised
        {"MPITRAIN_LAUNCH": "a rank that has submitted this job", "MPITRAIN_JOB_END": "1700000000"},
    ],
)
def test_the_end_is_that_of_this_job(squeue, monkeypatch, variables):
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    assert limit.job_end() == pytest.approx(time.time() + 3600, abs=60)


def test_what_qstat_tells_may_hold_letters_of_an_older_encoding(tmp_path, monkeypatch):
    program = tmp_path / "qstat"
    program.write_bytes(
        b"#!/bin/sh\necho 'Job_Name = M\xfcller'\necho '    Resource_List.walltime = 01:00:00'\n"
    )
    program.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setattr(launch, "batch_job", lambda: ("pbs", "7"))
    monkeypatch.setattr(launch, "job_end", lambda **_: None)
    assert limit.job_end() == pytest.approx(time.time() + 3600, abs=60)


def test_the_end_is_that_of_one_task_of_an_array():
    assert launch.batch_job({"LSB_JOBID": "7", "LSB_JOBINDEX": "3"}) == ("lsf", "7[3]")
    assert launch.batch_job({"LSB_JOBID": "7", "LSB_JOBINDEX": "0"}) == ("lsf", "7")


def test_the_end_of_a_job_is_read_as_each_batch_system_prints_it():
    assert limit.of_squeue("1970-01-02T00:00:00\n", 0) == pytest.approx(86400, abs=15 * 3600)
    assert limit.of_squeue("N/A\n", 0) is None
    text = "    Resource_List.walltime = 02:00:00\n    resources_used.walltime = 00:30:10\n"
    assert limit.of_qstat(text, 1000) == 1000 + 7200 - 1810
    assert limit.of_qstat("    Resource_List.ncpus = 4\n", 0) is None
    assert limit.of_bjobs("1:30 L\n", 1000) == 1000 + 5400
    assert limit.of_bjobs("-\n", 0) is None


def test_a_resumed_run_that_trained_without_saving_is_advised_to_save(tmp_path, capsys):
    verdict.begin(tmp_path)
    outcome.correct_start(tmp_path, 120)
    (tmp_path / "ended.0").write_text('{"steps": {"from_step": 120, "last_step": 150}}')
    records = SimpleNamespace(processes={}, failures={})
    verdict.settle(SimpleNamespace(run_dir=tmp_path, ending=None, first=None, records=records), 0)
    printed = capsys.readouterr().err
    assert "up to 150; save" in printed and "raise" not in printed


def test_the_status_of_a_finished_run_has_no_empty_reason_and_no_stale_step(tmp_path, monkeypatch):
    monkeypatch.setattr(jobs.why, "pages", lambda _: {0: {"step": 932, "time": 0.0}})
    assert "last seen step 932" in jobs.status(tmp_path, 1.0)[-1]
    outcome.write(tmp_path, outcome.Outcome(outcome.DONE, ""))
    lines = jobs.status(tmp_path, 1.0)
    assert lines[0].endswith("done (exit code 0)") and "932" not in "".join(lines)


def test_the_status_calls_a_run_lost_only_when_no_rank_reports(tmp_path, monkeypatch):
    pages = {0: {"step": 7, "time": 100.0}}
    monkeypatch.setattr(jobs.why, "pages", lambda _: pages)
    assert jobs.status(tmp_path, 101.0) == ["outcome   running", "last seen step 7, 1 s ago"]
    assert "no rank has reported for 60 s, so the job may be" in jobs.status(tmp_path, 160.0)[0]

    pages[0]["interval"] = 250  # a copy from one of many nodes
    outcome.ask(tmp_path, STOP, "")
    assert jobs.status(tmp_path, 160.0)[0] == "outcome   running; asked to stop"

    pages[0]["fate"] = "gone"
    assert "may be lost" in jobs.status(tmp_path, 101.0)[0]
