"""How trials of the GPU transports are read, and what preflight and tune make of them; no GPU."""

import signal
import subprocess
from types import SimpleNamespace

import pytest
import torch
from patience import PATIENCE

from mpitrain import cli, config
from mpitrain.cli.transports import launcher, selection, trial
from mpitrain.cli.transports.selection import AWARE, HOST_STAGING, IPC, NCCL, STREAM_WAITS
from mpitrain.cli.tuning import main as tune
from mpitrain.comm import table

OVER_MPI = [HOST_STAGING, STREAM_WAITS, AWARE, IPC]
SETUP = {"library": "Some MPI 1.0", "PYTORCH_ALLOC_CONF": "expandable_segments:True"}


@pytest.fixture
def trials(monkeypatch):
    """Replace the launches: a transport in `ms` passes in so long, and the others crash."""
    ms, tried = {}, []

    def try_one(launch, name, seconds=0):
        tried.append((name, launch))
        if name not in ms:
            return selection.TrialResult(name, "failed", "crashes")
        quartiles = [ms[name] * x for x in (9e-4, 1e-3, 11e-4)]
        return selection.TrialResult(name, "passed", "", quartiles, 4, 4, "ab", ["inter"], SETUP)

    monkeypatch.setattr(selection, "try_one", try_one)
    monkeypatch.setattr(selection, "has_cuda_driver", lambda: True)
    for name in "MPITRAIN_TABLE", "MPITRAIN_DEVICE_BACKEND":
        monkeypatch.delenv(name, raising=False)
    return ms, tried


def preflight(folder, *options):
    assert cli.main(["preflight", "--transports", str(folder), "-n", "4", *options]) == 0
    path = folder / table.OF_PREFLIGHT
    return table.read(path) if path.exists() else None


@pytest.mark.parametrize(
    "ms, aware, mapped, gates",
    [
        ({HOST_STAGING: 10, STREAM_WAITS: 10, AWARE: 2, IPC: 5}, ("inter",), False, False),
        ({HOST_STAGING: 10, AWARE: 5, IPC: 2}, (), True, False),
        ({HOST_STAGING: 10, STREAM_WAITS: 5}, (), False, True),
        ({HOST_STAGING: 10, STREAM_WAITS: 9.5, AWARE: 30}, (), False, False),
    ],
)
def test_without_nccl_the_job_gets_the_fastest_transport(
    trials, tmp_path, ms, aware, mapped, gates
):
    trials[0].update(ms)
    found = preflight(tmp_path, "--exclude", "bad", "--by", "mpiexec -n 4")
    assert (found.aware, found.mapped, found.gates) == (aware, mapped, gates)
    assert dict(found.aware_with) == SETUP and found.nccl_failure == "crashes"
    assert [name for name, _ in trials[1]] == [NCCL, *OVER_MPI]
    _, launch = trials[1][-1]
    assert (launch.size, launch.options) == (4, ["--by", "mpiexec -n 4", "--exclude", "bad"])


@pytest.mark.parametrize(
    "variables, names",
    [
        ({}, [NCCL]),
        ({"MPITRAIN_DEVICE_BACKEND": "nccl"}, []),
        ({"MPITRAIN_DEVICE_BACKEND": "mpi", "MPITRAIN_TABLE": "none"}, []),
    ],
)
def test_a_job_that_needs_no_choice_loses_the_old_one(
    trials, tmp_path, monkeypatch, variables, names
):
    trials[0].update({NCCL: 1, HOST_STAGING: 10, AWARE: 2})
    with monkeypatch.context() as earlier:
        earlier.setenv("MPITRAIN_DEVICE_BACKEND", "mpi")
        assert preflight(tmp_path).aware
    trials[1].clear()
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    assert preflight(tmp_path) is None
    assert [name for name, _ in trials[1]] == names


def test_a_wrong_option_is_no_crash_of_a_transport(trials, tmp_path, capsys):
    assert cli.main(["preflight", "--transports", str(tmp_path), "--nodez", "3"])
    assert "did you mean '--nodes'" in capsys.readouterr().err and not trials[1]


def test_a_node_without_a_gpu_driver_launches_nothing(trials, tmp_path, monkeypatch):
    monkeypatch.setattr(selection, "has_cuda_driver", lambda: False)
    assert preflight(tmp_path) is None and not trials[1]


def test_the_jobs_choice_replaces_only_the_transports_of_a_tuning_table(trials, tmp_path):
    trials[0].update({HOST_STAGING: 10, AWARE: 2})
    job = preflight(tmp_path)
    about = dict.fromkeys(["when", "where", "how"], "a test")
    tuned = table.document(about, job.machine, {"all_reduce": [[4, 2, None, "ring"]]})
    table.write(tmp_path / "table.json", tuned | {"mapped": True})
    variables = {"MPITRAIN_RUN_DIR": str(tmp_path), "XDG_CONFIG_HOME": str(tmp_path)}

    def read(**more):
        own = table.read(tmp_path / "table.json")
        return table._with_job_transports(own, config.environment(variables | more))

    assert (read().aware, read().mapped) == (("inter",), False)
    assert read().nccl_failure == "crashes"
    assert read().find("all_reduce", 4, 2, 8) == "ring"
    assert read(MPITRAIN_TABLE=str(tmp_path / "table.json")).mapped


@pytest.mark.parametrize(
    "ms, flags",
    [
        ({HOST_STAGING: 10, STREAM_WAITS: 10, AWARE: 2, IPC: 5}, "--aware inter --gates"),
        ({HOST_STAGING: 10, AWARE: 30}, ""),
        ({AWARE: 2}, ""),
    ],
)
def test_tune_records_the_fastest_transport_and_stream_waits(trials, ms, flags):
    trials[0].update(ms)
    assert tune.try_transports("8") == flags.split()
    assert {launch.size for _, launch in trials[1]} == {"8"}


@pytest.mark.parametrize("place, fault", [(None, ""), (0, "8 bytes"), (1, "8 bytes")])
def test_a_write_in_or_beside_the_operand_is_wrong(monkeypatch, place, fault):
    def all_reduce(x, async_op):
        if place is not None:
            x.as_strided((2,), (1,))[place] += 1
        return SimpleNamespace(wait=lambda: None)

    monkeypatch.setattr(trial, "COUNTS", [1])
    comm = SimpleNamespace(rank=0, size=1, device=torch.device("cpu"), all_reduce=all_reduce)
    assert trial.check_lengths(comm) == (fault and f"the sum of {fault} on rank 0, time 1")


def answer(script, seconds=PATIENCE):
    return launcher.answer(["sh", "-c", script], seconds, "x")


@pytest.mark.parametrize(
    "script, expected",
    [
        ("echo 'x: right 1'", (True, "x: right 1")),
        ("echo 'x: right'; echo 'x: wrong: rank 1'", (False, "x: wrong: rank 1")),
        ("echo 'x: right'; kill -KILL $$", (False, "crashes: exit code -9: x: right")),
        ("true", (False, "no answer: no message")),
    ],
)
def test_only_a_clean_end_with_the_answer_passes(script, expected):
    assert answer(script) == expected


def test_a_trial_that_hangs_is_given_up():
    assert answer("sleep 600", 0.2) == (False, "hangs: no answer after 0.2 s")


def test_a_crash_that_the_launcher_cannot_explain_is_given_in_the_words_of_srun():
    crash = "srun: error: node2: task 3: Segmentation fault"
    script = f"echo '{crash}'; echo 'srun: error: later'; echo no rank left a cause; exit 143"
    assert answer(script) == (False, f"crashes: exit code 143: {crash}")


def test_ctrl_c_ends_the_trial(monkeypatch):
    children = []

    def interrupt(child, timeout):
        monkeypatch.undo()
        children.append(child)
        raise KeyboardInterrupt

    monkeypatch.setattr(subprocess.Popen, "communicate", interrupt)
    with pytest.raises(KeyboardInterrupt):
        launcher.answer(["sleep", "60"], PATIENCE, "x")
    assert children[0].poll() == -signal.SIGTERM


def test_a_cause_of_several_lines_is_given_whole():
    script = "echo trace; echo 'mpitrain launch: rank 1: CUDA error'; echo 'a hint'; exit 1"
    _, cause = answer(script)
    assert cause == "crashes: exit code 1: mpitrain launch: rank 1: CUDA error a hint"
