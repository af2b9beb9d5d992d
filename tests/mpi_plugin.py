"""The pytest plugin for --with-mpi: all ranks run the same tests, and rank 0 reports for them.

After each test the ranks agree on its outcome: one that failed anywhere failed everywhere, and its
report says on which ranks. A rank whose test failed while others are still inside a collective
waits AGREE_SECONDS for them, then prints its report and ends the job. A test that hangs on every
rank is ended by faulthandler_timeout (setup.cfg).
"""

import os
import pickle
import shutil
import sys
import tempfile
import time
import zlib

import pytest
from _pytest.runner import runtestprotocol

from mpitrain.runtime import launch, mpi_lifecycle

AGREE_SECONDS = 8.0
END_SECONDS = 120.0  # one rank may have to read torch from the disk after the others


def pytest_addoption(parser):
    parser.addoption(
        "--agree-seconds",
        type=float,
        default=AGREE_SECONDS,
        help="how long a rank whose test failed waits for the others",
    )


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config):
    if not config.getoption("--with-mpi"):
        return
    MPI = launch.load_mpi()
    config.ranks = Ranks(MPI.COMM_WORLD.Dup())
    if config.ranks.rank > 0:
        config.option.xmlpath = None


@pytest.hookimpl(tryfirst=True)
def pytest_sessionstart(session):
    plugins = session.config.pluginmanager
    if getattr(session.config, "ranks", None) and session.config.ranks.rank > 0:
        plugins.unregister(plugins.get_plugin("terminalreporter"))


class Ranks:
    """All ranks of the test run, on a communicator that no test uses."""

    def __init__(self, comm):
        self.comm, self.rank, self.size = comm, comm.Get_rank(), comm.Get_size()

    def gather(self, value, patience):
        """Return every rank's `value`, a list; None if that takes more than `patience` seconds."""
        deadline = time.monotonic() + patience
        mine = pickle.dumps(value)
        lengths = memoryview(bytearray(8 * self.size)).cast("q")
        length = memoryview(bytearray(8)).cast("q")
        length[0] = len(mine)
        if not _completes(self.comm.Iallgather(length, lengths), deadline):
            return None
        counts = list(lengths)
        everything = bytearray(sum(counts))
        if not _completes(self.comm.Iallgatherv(mine, [everything, counts]), deadline):
            return None
        starts = [sum(counts[:rank]) for rank in range(self.size)]
        return [
            pickle.loads(everything[start : start + n])
            for start, n in zip(starts, counts, strict=True)
        ]

    def abort(self, text):
        """Print `text` and end every rank."""
        print(text, file=sys.stderr, flush=True)
        mpi_lifecycle.drain_output()
        self.comm.Abort(1)
        os._exit(1)


def _completes(request, deadline):
    while not request.Test():
        if time.monotonic() > deadline:
            return False
        time.sleep(0.0002)
    return True


def pytest_collection_finish(session):
    """Make sure that all ranks are about to run the same tests."""
    ranks = getattr(session.config, "ranks", None)
    if ranks:
        names = "\n".join(item.nodeid for item in session.items)
        found = ranks.gather((len(session.items), zlib.crc32(names.encode())), END_SECONDS)
        if found is None or len(set(found)) > 1:
            ranks.abort(f"rank {ranks.rank}: the ranks collected different tests: {found}")


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_protocol(item, nextitem):
    """Run the test here, then let all ranks report one outcome."""
    ranks = getattr(item.config, "ranks", None)
    if not ranks:
        return None
    item.ihook.pytest_runtest_logstart(nodeid=item.nodeid, location=item.location)
    reports = runtestprotocol(item, nextitem=nextitem, log=False)
    failure = "\n".join(_text(report) for report in reports if report.failed)
    patience = item.config.getoption("--agree-seconds") if failure else float("inf")
    everywhere = ranks.gather(failure, patience)
    if everywhere is None:
        ranks.abort(
            f"{item.nodeid} failed on rank {ranks.rank} of {ranks.size} while others "
            f"wait:\n{failure}"
        )
    if any(everywhere):
        told = next((report for report in reports if report.failed), reports[-2])  # the call's
        for report in reports:
            report.outcome = "failed" if report is told else "passed"
        told.longrepr, told.sections = _merged(everywhere), []
    for report in reports:
        item.ihook.pytest_runtest_logreport(report=report)
    item.ihook.pytest_runtest_logfinish(nodeid=item.nodeid, location=item.location)
    return True


def _text(report):
    sections = [f"--- {name}\n{content}" for name, content in report.sections]
    return "\n".join([f"{report.when}: {report.longreprtext}", *sections])


def _merged(everywhere):
    """Return one text: each different failure once, and on which ranks."""
    where = {}
    for rank, text in enumerate(everywhere):
        if text:
            where.setdefault(text, []).append(str(rank))
    return "\n".join(
        f"rank {', '.join(ranks)} of {len(everywhere)}:\n{text}" for text, ranks in where.items()
    )


def pytest_unconfigure(config):
    """Let rank 0 finish its summary before any rank leaves, for the first to leave ends all."""
    ranks = getattr(config, "ranks", None)
    if ranks:
        from mpitrain import is_initialized, shutdown
        from mpitrain.cli.bench import peers
        from mpitrain.comm.world import current

        sys.stdout.flush()
        if ranks.gather("end", END_SECONDS) is None:
            ranks.abort(f"rank {ranks.rank}: the others do not come to the end")
        if is_initialized():
            peers.end(current())  # rank 0 serves gloo's store
            shutdown()
        launch.finalize()


@pytest.fixture(scope="session")
def comm():
    """The Communicator of all ranks; waits in it give up before faulthandler ends the process."""
    import mpitrain

    return mpitrain.init(timeout=100)


@pytest.fixture
def shared_path(comm):
    """Return a new directory that all ranks see; removed when all are done with it."""
    path = comm.broadcast_object(tempfile.mkdtemp(prefix="ckpt-") if comm.rank == 0 else None)
    yield path
    comm.barrier()
    if comm.rank == 0:
        shutil.rmtree(path)
