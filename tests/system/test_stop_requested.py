"""A loop that reads `stop_requested` saves on a signal or near the limit, under any launcher."""

import contextlib
import os
import signal
import subprocess
import sys
import time

import pytest
from launched import COMMAND, LIMIT, until
from plans import ROOT
from support import readme

from mpitrain.cli.launcher import command
from mpitrain.runtime.preemption import outcome

pytestmark = pytest.mark.restarts
LAUNCH = [*COMMAND, "launch", "-n", "2", "--run-dir", "run"]
LOOP = readme.paced_low_level("optimizer.stop_requested")
OWN_HANDLERS = """import signal
for number in (signal.SIGTERM, signal.SIGUSR1):
    signal.signal(number, lambda number, _: open(signal.Signals(number).name, "w").close())
"""


@contextlib.contextmanager
def training(words, code, folder, environ):
    (folder / "train.py").write_text(code)
    with subprocess.Popen(
        [*words, "train.py"], cwd=folder, env=environ, start_new_session=True
    ) as process:
        try:
            until(lambda: (folder / "starts").exists() or process.poll() is not None)
            yield process
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


def saved_steps(folder):
    return [int(path.stem[5:]) for path in (folder / "runs" / "mine").glob("step-*.h5")]


@pytest.mark.long
@pytest.mark.parametrize("name", ["SIGINT", pytest.param("SIGTERM", marks=pytest.mark.long)])
def test_it_saves_though_its_loader_workers_get_the_signal_too(environ, tmp_path, name):
    code = LOOP.replace("batch_sampler=sampler", "batch_sampler=sampler, persistent_workers=True")
    with training([sys.executable], code, tmp_path, environ) as process:
        os.killpg(process.pid, signal.Signals[name])
        assert process.wait(LIMIT) == 0
    assert 0 < saved_steps(tmp_path)[0] < 200


@pytest.mark.long
def test_it_saves_under_torchrun_which_signals_the_workers_too(environ, tmp_path):
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"]
    code = (ROOT / "tests" / "slurm" / "programs" / "plain_ddp.py").read_text()
    with training(torchrun, code, tmp_path, environ) as process:
        process.terminate()
        process.wait(LIMIT)
    assert (tmp_path / "saved.pt").exists()


@pytest.mark.long
def test_it_saves_under_mpiexec(environ, tmp_path):
    library = command.find_mpi()
    mpiexec = command.own_mpiexec(library)
    started = command.local(mpiexec, library, 2, 2, [sys.executable], root=os.geteuid() == 0)
    with training(started.argv, LOOP, tmp_path, environ | started.settings) as process:
        process.send_signal(signal.SIGUSR1)  # which every mpiexec passes on
        assert process.wait(LIMIT) == 0
    assert 0 < saved_steps(tmp_path)[0] < 200


@pytest.mark.long
def test_a_signal_to_one_rank_decides_the_outcome(environ, tmp_path):
    code = "import os\n" + LOOP.replace(
        "step += 1", "step += 1; step == 3 and comm.rank and os.kill(os.getpid(), 10)"
    )
    with training(LAUNCH, code, tmp_path, environ) as process:
        assert process.wait(LIMIT) == 75
    assert saved_steps(tmp_path) == [4]
    assert outcome.read(tmp_path / "run") == ("requeue", "warned by a signal")


@pytest.mark.long
def test_it_stops_before_the_time_limit_without_a_launcher(environ, tmp_path):
    (tmp_path / "run").mkdir()
    environ |= {"MPITRAIN_JOB_END": str(int(time.time()) + 60), "MPITRAIN_RUN_DIR": "run"}
    with training([sys.executable], LOOP, tmp_path, environ) as process:
        assert process.wait(LIMIT) == 0
    assert saved_steps(tmp_path) == [2]
    assert outcome.read(tmp_path / "run") == ("requeue", "the time limit is near")


@pytest.mark.long
def test_the_handlers_of_the_program_still_run(environ, tmp_path):
    with training([sys.executable], OWN_HANDLERS + LOOP, tmp_path, environ) as process:
        process.send_signal(signal.SIGUSR1)
        until((tmp_path / "SIGUSR1").exists)
        process.terminate()
        assert process.wait(LIMIT) == 0
    assert (tmp_path / "SIGTERM").exists() and 0 < saved_steps(tmp_path)[0] < 200


@pytest.mark.long
def test_a_program_that_never_asks_dies_of_sigterm(environ, tmp_path):
    code = readme.paced_low_level("False")
    with training([sys.executable], code, tmp_path, environ) as process:
        process.terminate()
        assert process.wait(LIMIT) == -signal.SIGTERM


@pytest.mark.long
def test_a_rank_of_multiprocessing_ends_its_persistent_workers(environ):
    code = """
import multiprocessing, torch, mpitrain as mt
def train():
    global loader
    sampler = mt.Sampler(8, batch_size=2)
    loader = torch.utils.data.DataLoader(
        range(8), batch_sampler=sampler, num_workers=1, persistent_workers=True)
    print(sum(1 for _ in sampler.epochs(1) for _ in sampler.batches(loader)))
multiprocessing.get_context("fork").Process(target=train).start()
"""
    assert subprocess.check_output([sys.executable, "-c", code], env=environ, timeout=100) == b"4\n"
