"""What the launcher decides: whose words are whose, which rank was first, which flags to give."""

import errno
import io
import random
import re
import signal

import pytest

from mpitrain.cli.launcher import command, output, why
from mpitrain.cli.launcher.output import Output, Screen
from mpitrain.cli.launcher.terminal import Passthrough
from mpitrain.runtime import cause, launch
from mpitrain.runtime.cause import Death
from mpitrain.runtime.records import Failure, Process
from mpitrain.utils import mpi_library

OPEN_MPI_KILL = """--------------------------------------------------------------------------
prterun noticed that process rank 2 with PID 7487 on node n1 exited on
signal 9 (Killed).
"""
OPEN_MPI_EXIT = """prterun detected that one or more processes exited with non-zero status,
thus causing the job to be terminated. The first process to do so was:

   Process name: [prterun-n1-7496@1,2]
   Exit code:    3
"""
MPICH_KILL = """=   BAD TERMINATION OF ONE OF YOUR APPLICATION PROCESSES
=   PID 7487 RUNNING AT n1
=   EXIT CODE: 9
=   CLEANING UP REMAINING PROCESSES
YOUR APPLICATION TERMINATED WITH THE EXIT STRING: Killed (signal 9)
"""
PROCESSES = {rank: Process(rank, "n1", 7485 + rank) for rank in range(4)}


def failure(rank, time, kind="ValueError", message="bad", code=1):
    return Failure(rank, "n1", time, kind, message, "", code)


@pytest.mark.parametrize(
    "text, signalled, code",
    [
        (OPEN_MPI_KILL, 9, 0),
        (MPICH_KILL, 9, 0),
        (OPEN_MPI_EXIT, 0, 3),
        ("srun: error: n1: task 2: Killed", 9, 0),
        ("srun: error: n1: task 2: Segmentation fault (core dumped)", 11, 0),
        ("srun: error: n1: task 2: Out Of Memory", 9, 0),
        ("srun: error: n1: tasks 2-3: Illegal instruction (core dumped)", 4, 0),
        ("srun: error: n1: task 2: Floating point exception", 8, 0),
        ("srun: error: n1: task 2: Trace/breakpoint trap", 5, 0),
        ("srun: error: n1: task 2: Out Of Memory\nsrun: error: n0: task 0: Killed", 9, 0),
        ("srun: error: n1: task 2: Exited with exit code 3", 0, 3),
        ("srun: error: n1: tasks 2-3: Exited with exit code 3", 0, 3),
    ],
)
def test_an_mpiexecs_words_name_rank_signal_and_code(text, signalled, code):
    told = cause.said(text, PROCESSES)
    assert (told.rank, told.signal, told.code) == (2, signalled, code)


def test_other_words_name_nobody():
    assert cause.said("All nodes which are allocated for this job are already filled.", {}) is None


def test_a_rank_that_slurm_cannot_start_is_named_instead_of_those_that_it_kills():
    lines = "srun: error: n1: task 2: Killed\nsrun: error: task 1 launch failed: Unspecified error"
    killed = {2: cause.Death(1.0, signal=9)}
    first = cause.first_cause({}, killed, set(), PROCESSES, cause.said(lines, PROCESSES))
    assert first.line(3).startswith("rank 1 of 3 could not be started by Slurm (Unspecified error)")


def test_a_lost_node_is_named_with_its_ranks():
    there = {**PROCESSES, 4: Process(4, "n2.site.org", 1), 5: Process(5, "n2.site.org", 2)}
    assert cause.lost_node("srun: error: Node failure on n2") == "n2"
    start = "srun: error: Task launch for StepId=2.2 failed on node n2: "
    assert cause.lost_node(start + "Communication connection failure") == "n2"
    assert cause.lost_node(start + "Job credential expired") == ""
    assert cause.lost_node("srun: error: n2: task 4: Killed") == ""
    assert cause.ranks_of("n2", there) == [4, 5] and cause.ranks_of("n3", there) == []


@pytest.mark.parametrize(
    "times, told",
    [
        ((50.0, 50.5, 49.0, 46.0), ""),
        ((), ""),
        ((50.0, 50.5, 20.0, 19.0), "n1 (rank 2, 3) fell silent 30 s before the others"),
        ((50.0, 10.0, 20.0, 50.5), ""),  # single ranks did, but no whole host
        ((10.0, 10.0, 10.0, 10.0), ""),
    ],
)
def test_a_host_that_fell_silent_before_the_others_is_named(times, told):
    pages = {rank: {"host": f"n{rank // 2}", "time": at} for rank, at in enumerate(times)}
    assert why.silent(pages) == told


def test_a_host_whose_next_copy_is_not_due_has_fallen_silent_only_in_a_long_stall():
    pages = {rank: {"host": f"n{rank}", "time": 300.0 * rank, "interval": 600} for rank in (0, 1)}
    assert why.silent(pages) == ""
    pages[1].update(idle=200.0, stalled=[["verbs", 3, "barrier", 2]])
    assert why.silent(pages) == "n0 (rank 0) fell silent 300 s before the others"


def test_debians_second_mpi_is_found_beside_the_preferred_one(tmp_path, monkeypatch):
    monkeypatch.setattr("sys.executable", str(tmp_path / "python"))
    for name, says in (("mpiexec", "mpiexec (OpenRTE) 4.1.4"), ("mpiexec.hydra", "HYDRA")):
        (tmp_path / name).write_text(f"#!/bin/sh\necho '{says}'\n")
        (tmp_path / name).chmod(0o755)
    for vendor, name in (("MPICH", "mpiexec.hydra"), ("Open MPI", "mpiexec")):
        library = command.Library(vendor, (4, 0), str(tmp_path / "none"))
        assert command.own_mpiexec(library, path=[str(tmp_path)]) == str(tmp_path / name)


def test_the_earliest_exception_is_the_cause():
    first = cause.first_cause(
        {1: failure(1, 5.0), 3: failure(3, 4.0, message="no data", code=7)},
        {1: Death(5.1), 3: Death(4.1), 0: Death(5.2)},
        set(),
        PROCESSES,
        None,
    )
    assert (first.rank, first.code) == (3, 7)
    assert first.line(4) == "rank 3 of 4 on n1 failed: ValueError: no data"


def test_an_error_that_all_raise_because_of_one_names_that_one_only():
    shared = failure(3, 4.0, message="train_text: rank 1 of 4: the disk is full")
    first = cause.first_cause({3: shared}, {}, set(), PROCESSES, None)
    assert first.line(4) == "rank 1 of 4 on n1 failed: ValueError: train_text: the disk is full"


@pytest.mark.parametrize(
    "said",
    [
        "lr of parameter group 0 is 0.1 on rank 0 and 0.2 on rank 2: make them the same",
        "rank 0 is in comm.barrier() at a.py:7, rank 2 in all_reduce sum float32 x 3 "
        "at a.py:3; every",
    ],
)
def test_where_ranks_have_compared_something_the_odd_one_is_named(said):
    first = cause.first_cause(
        {1: failure(1, 5.0, "Disagreement", message=said)}, {}, set(), PROCESSES, None
    )
    assert first.line(4) == f"rank 2 of 4 on n1 failed: Disagreement: {said}"


def test_a_death_before_the_exceptions_it_causes_is_the_cause():
    told = cause.said(MPICH_KILL, PROCESSES)
    first = cause.first_cause(
        {0: failure(0, 5.0, "PeerFailed")}, {2: Death(4.9), 0: Death(5.1)}, set(), PROCESSES, told
    )
    assert (first.rank, first.code) == (2, 128 + signal.SIGKILL)
    assert "SIGKILL (9)" in first.line(4)


def test_ranks_that_ended_regularly_are_not_to_blame():
    first = cause.first_cause({}, {0: Death(1.0), 3: Death(2.0)}, {0, 1, 2}, PROCESSES, None)
    assert first.rank == 3
    assert cause.first_cause({}, {0: Death(1.0)}, {0, 1, 2, 3}, PROCESSES, None) is None


def test_a_signal_told_of_another_rank_is_not_laid_on_the_first_to_die():
    told = cause.said(MPICH_KILL, PROCESSES)  # of rank 2: killed by mpiexec itself, afterwards
    first = cause.first_cause({}, {1: Death(1.0), 2: Death(1.1)}, set(), PROCESSES, told)
    assert first.rank == 1
    assert "exited silently" in first.line(4)


@pytest.mark.parametrize(
    "death, words, code",
    [
        (Death(1.0, signal=9), "was ended by SIGKILL (9)", 137),
        (Death(1.0, code=3), "called os._exit(3)", 3),
    ],
)
def test_what_the_launcher_saw_itself_goes_before_what_mpiexec_says(death, words, code):
    told = cause.said(MPICH_KILL, PROCESSES)
    first = cause.first_cause({}, {1: death, 2: Death(1.1, signal=9)}, set(), PROCESSES, told)
    assert (first.rank, first.code) == (1, code)
    assert words in first.line(4)


def test_ranks_that_mpiexec_killed_after_an_abort_are_not_blamed():
    killed = {2: Death(1.0, signal=9), 1: Death(1.1, signal=9)}
    assert cause.first_cause({}, killed, set(), PROCESSES, None, quiet_code=5) is None
    exited = {**killed, 3: Death(1.2, code=5)}
    assert cause.first_cause({}, exited, set(), PROCESSES, None, quiet_code=5).rank == 3
    for code in (0, 9, 137):  # these agree with a SIGKILL from outside
        first = cause.first_cause({}, killed, set(), PROCESSES, None, quiet_code=code)
        assert (first.rank, first.code) == (2, 137)


def test_a_fatal_error_of_mpi_is_offered_as_the_cause_of_an_abort():
    assert cause.aborts("Abort(338838799) on node 0: Fatal error in internal_Init_thread")
    killed = {1: Death(1.0, signal=9), 0: Death(1.1, signal=9)}
    first = cause.first_cause({}, killed, set(), PROCESSES, None, aborted=0)
    assert first.rank == 0 and "MPI aborted it after an error" in first.text


def collect(mark, pieces, prefix=True, terminal=False):
    """Return what an Output writes and what it takes for mpiexec's own lines."""
    written, own = io.BytesIO(), []
    made = Output(
        mark,
        Screen(terminal),
        written,
        lambda rank, line: own.append(line) if rank is None else None,
        prefix,
    )
    for piece in pieces:
        made.feed(piece)
    made.close()
    return written.getvalue().decode(), own


STREAMS = {  # the same words of two ranks and of mpiexec, as each mpiexec marks them
    output.HYDRA: b"[mpitrain:0] one [mpitrain:1] uno\n[mpitrain:0] two\nwarning: [x]\n"
    b"[mpitrain:1] [list]\n[mpitrain:0] end",
    output.OPEN_MPI: b"[1,1]<stdout>: uno\n[job@1,0]<stdout>: one two\nwarning: [x]\n"
    b"[1,1]<stderr>: [list]\n[1,0]<stdout>: end",
    output.SRUN: b" 1: uno\n 0: one two\nwarning: [x]\n 1: [list]\n 0: end",
}


@pytest.mark.parametrize("mark", STREAMS)
@pytest.mark.parametrize("seed", range(20))
def test_lines_are_whole_however_the_stream_is_cut(mark, seed):
    draw, stream = random.Random(seed), STREAMS[mark]
    cuts = sorted(draw.sample(range(len(stream)), 8))
    pieces = [stream[a:b] for a, b in zip([0, *cuts], [*cuts, len(stream)], strict=True)]
    text, own = collect(mark, pieces)
    assert sorted(text.splitlines()) == ["[0] end", "[0] one two", "[1] [list]", "[1] uno"]
    assert own == ["warning: [x]"]


def test_without_prefix_the_lines_are_as_they_were_printed():
    assert collect(output.HYDRA, [b"[mpitrain:3] a\n"], prefix=False) == ("a\n", [])


def test_a_line_written_over_itself_is_logged_in_its_last_state():
    states = [b"[mpitrain:0] step 1\r", b"[mpitrain:0] step 2\r", b"[mpitrain:0] done\n"]
    assert collect(output.HYDRA, states, terminal=False)[0] == "[0] done\n"


def test_on_a_terminal_every_state_of_such_a_line_is_shown():
    states = [b"[mpitrain:0] step 1\r", b"[mpitrain:0] step 2\r", b"[mpitrain:1] word\n"]
    text = collect(output.HYDRA, states, terminal=True)[0]
    assert text.index("step 1") < text.index("step 2") < text.index("[1] word\n")


@pytest.mark.parametrize(
    "mark, tag", [(output.HYDRA, b"[mpitrain:1] "), (output.OPEN_MPI, b"[1,1]<stderr>: ")]
)
def test_the_brackets_of_a_progress_bar_are_not_held_back_as_a_mark(mark, tag):
    written = io.BytesIO()
    Output(mark, Screen(True), written, print).feed(tag + b"\r5/10 [00:01<00:01, 5it/s]")
    assert written.getvalue().endswith(b"[1] 5/10 [00:01<00:01, 5it/s]")


def test_a_live_line_does_not_go_into_a_file():
    file = io.BytesIO()
    Output(output.HYDRA, Screen(True, [file]), file, print).feed(b"[mpitrain:1] \r5/10")
    assert file.getvalue() == b""


def test_rank_0s_terminal_output_gets_its_prefix_however_it_is_cut():
    stream = b"\x1b[?25lone\r\x1b[2K\x1b[32mtwo\x1b[0m\n\nthree"
    for cut in range(len(stream)):
        written, logged = io.BytesIO(), []
        passed = Passthrough(Screen(True), written, b"[0] ", logged.append)
        passed.feed(stream[:cut])
        passed.feed(stream[cut:])
        passed.close()
        assert re.sub(rb"\x1b\[\d+m", b"", written.getvalue()) == (
            b"\x1b[?25l[0] one\r\x1b[2K[0] two\n\n[0] three\x1b[?25h\n"
        )
        assert logged == ["two", "", "three"]


def test_of_a_progress_bar_only_the_last_state_is_kept():
    made = Output(output.HYDRA, Screen(False), io.BytesIO(), lambda *_: None)
    for step in range(1000):
        made.feed(b"[mpitrain:0] \rstep %d" % step)
    assert made.lines == {0: b"step 999"}


def test_what_a_full_disk_refuses_is_written_when_there_is_room():
    class Disk(io.RawIOBase):
        full, data = True, b""

        def writable(self):
            return True

        def write(self, data):
            if self.full:
                raise OSError(errno.ENOSPC, "No space left on device")
            self.data += data
            return len(data)

    disk, screen = Disk(), Screen(False)
    stream = io.BufferedWriter(disk)
    screen.line(stream, b"one")
    disk.full = False
    screen.line(stream, b"two")
    assert disk.data == b"one\ntwo\n"


@pytest.mark.parametrize(
    "said",
    [
        "step 20000/20000  loss 1.234  123k tokens/s  exposed 1 ms",
        "\x1b[32mstep 20000/20000\x1b[0m  loss 1.234  123k tokens/s",
    ],
)
def test_a_live_line_never_fills_the_terminal(monkeypatch, said):
    monkeypatch.setenv("COLUMNS", "40")
    text, _ = collect(output.HYDRA, [f"[mpitrain:0] {said}\r".encode()], terminal=True)
    live = text.split("\r")[1]
    assert re.sub(r"\x1b\[\d*\w", "", live) == "[0] step 20000/20000  loss 1.234  123k t"[:39]
    assert live.count("\x1b[32m") == live.count("\x1b[0m") == said.count("\x1b[0m")


def local(vendor, version, ranks, cores, root=False, wheel=True):
    library = command.Library(vendor, version, "", wheel)
    return command.local("mpiexec", library, ranks, cores, ["prog"], root)


def test_the_open_mpi_of_a_site_chooses_its_own_transports():
    assert "OMPI_MCA_btl" not in local("Open MPI", (5, 0, 11), 2, 2, wheel=False).settings


def test_only_a_library_that_pip_installed_is_a_wheel(tmp_path, monkeypatch):
    record = tmp_path / "lib/python/site-packages/some_mpi-5.0.dist-info/RECORD"
    record.parent.mkdir(parents=True)
    record.write_text("../../libmpi.so.40,,\n")
    (library := tmp_path / "lib/libmpi.so.40").touch()
    assert not mpi_library.is_from_wheel(str(library), "some_mpi")
    monkeypatch.syspath_prepend(record.parents[1])
    assert mpi_library.is_from_wheel(str(library), "some_mpi")
    assert not mpi_library.is_from_wheel("/opt/site/lib/libmpi.so.40", "some_mpi")


def test_open_mpi_5_gets_what_it_needs_and_4_what_it_can_stand():
    new, old = local("Open MPI", (5, 0, 11), 4, 2, True), local("Open MPI", (4, 1, 4), 4, 2, True)
    assert new.settings["OMPI_MCA_btl"] == "tcp,sm,self"
    assert "OMPI_MCA_btl" not in old.settings  # 4.1 calls its shared memory vader: it would abort
    for made in (new, old):
        assert made.settings["OMPI_ALLOW_RUN_AS_ROOT_CONFIRM"] == "1"
        assert made.settings["OMPI_MCA_mpi_yield_when_idle"] == "1"
        assert made.argv[-3:] == ("-n", "4", "prog")
    assert "OMPI_ALLOW_RUN_AS_ROOT" not in local("Open MPI", (5, 0), 2, 2).settings
    assert "OMPI_MCA_mpi_yield_when_idle" not in local("Open MPI", (5, 0), 2, 2).settings


def test_a_job_that_a_rank_has_submitted_meets_at_a_place_of_its_own():
    ranks = {"MASTER_ADDR": "node7", "MASTER_PORT": "20001", "HOME": "/home/me"}
    assert launch.rank_environment({}, ranks) == ranks
    assert launch.rank_environment({}, {**ranks, "MPITRAIN_LAUNCH": "id"}) == {
        "HOME": "/home/me",
        "MPITRAIN_LAUNCH": "id",
    }


@pytest.mark.parametrize("ranks, cores, threads", [(1, 8, "8"), (3, 8, "2"), (16, 8, "1")])
def test_ranks_times_threads_stay_within_the_cores(ranks, cores, threads):
    assert local("MPICH", (5, 0, 2), ranks, cores).settings["OMP_NUM_THREADS"] == threads


@pytest.mark.parametrize("vendor, plugin", [("Open MPI", "--mpi=pmix"), ("MPICH", "--mpi=pmi2")])
def test_srun_is_told_the_plugin_of_the_mpi(vendor, plugin):
    library = command.Library(vendor, (5, 0), "")
    made = command.slurm("srun", library, 8, ["prog"], launch.Allocation("7", 2, 8, "4"))
    assert plugin in made.argv
    assert "--ntasks=8" in made.argv
    assert made.settings == {"SRUN_CPUS_PER_TASK": "4", "OMP_NUM_THREADS": "4"}


@pytest.mark.parametrize(
    "library, inherited, pmi, flags",
    [
        (command.Library("Open MPI", (5, 0), ""), "pmi2", "", ["--mpi=pmix"]),
        (command.Library("Open MPI", (5, 0), ""), "pmix_v4", "", []),
        (command.Library("Open MPI", (4, 1), ""), "pmi2", "", []),
        (command.Library("MPICH", (5, 0), ""), "pmix_v5", "", ["--mpi=pmi2"]),
        (command.Library("MPICH", (5, 0), "", pmix=True), "pmix", "", []),
        (command.Library("MPICH", (5, 0), ""), "cray_shasta", "", []),
        (command.Library("Intel MPI", (2021,), ""), "pmix", "/lib/libpmi2.so", ["--mpi=pmi2"]),
        (command.Library("Intel MPI", (2021,), ""), "pmix", "/lib/libpmix.so", []),
        (command.Library("Intel MPI", (2021,), ""), "pmi2", "", ["--mpi=pmi2"]),
    ],
)
def test_in_a_step_a_plugin_that_cannot_work_is_replaced(
    monkeypatch, library, inherited, pmi, flags
):
    def mpi_flags(in_step):
        allocation = launch.Allocation("7", 2, 8, "", inherited, pmi, in_step=in_step)
        argv = command.slurm("srun", library, 8, ["prog"], allocation).argv
        return [word for word in argv if word.startswith("--mpi=")]

    monkeypatch.setattr(command, "pmi2_library", lambda srun: "libpmi2.so")
    assert mpi_flags(in_step=True) == flags and mpi_flags(in_step=False) == []


def test_what_the_user_has_set_wins_and_a_ranks_own_variables_are_left_out():
    theirs = {
        "OMPI_MCA_btl": "tcp,self",
        "PMI_RANK": "3",
        "PMIX_NAMESPACE": "x",
        "RANK": "3",
        "PMIX_MCA_psec": "native",
        "HOME": "/h",
    }
    assert launch.rank_environment({"OMPI_MCA_btl": "self", "NEW": "1"}, theirs) == {
        "OMPI_MCA_btl": "tcp,self",
        "NEW": "1",
        "PMIX_MCA_psec": "native",
        "HOME": "/h",
    }


@pytest.mark.parametrize(
    "variables, expected",
    [
        ({}, (0, 1, 0, 1, "none")),
        (
            {
                "OMPI_COMM_WORLD_RANK": "3",
                "OMPI_COMM_WORLD_SIZE": "4",
                "OMPI_COMM_WORLD_LOCAL_RANK": "1",
                "OMPI_COMM_WORLD_LOCAL_SIZE": "2",
                "SLURM_PROCID": "0",
                "SLURM_STEP_NUM_TASKS": "2",
            },
            (3, 4, 1, 2, "Open MPI"),
        ),
        (
            {"PMI_RANK": "2", "PMI_SIZE": "3", "MPI_LOCALRANKID": "0", "MPI_LOCALNRANKS": "1"},
            (2, 3, 0, 1, "Hydra"),
        ),
        (
            {
                "PMI_RANK": "5",
                "PMI_SIZE": "8",
                "SLURM_PROCID": "5",
                "SLURM_STEP_NUM_TASKS": "8",
                "SLURM_LOCALID": "1",
                "SLURM_STEP_TASKS_PER_NODE": "4(x2)",
            },
            (5, 8, 1, 4, "Hydra"),
        ),
        (
            {
                "SLURM_PROCID": "5",
                "SLURM_STEP_NUM_TASKS": "8",
                "SLURM_LOCALID": "1",
                "SLURM_STEP_TASKS_PER_NODE": "4(x2)",
            },
            (5, 8, 1, 4, "srun"),
        ),
        ({"SLURM_PROCID": "0", "SLURM_NTASKS": "8", "SLURM_LOCALID": "0"}, (0, 1, 0, 1, "none")),
        (
            {
                "PALS_RANKID": "6",
                "PMI_RANK": "6",
                "PMI_SIZE": "8",
                "PALS_LOCAL_RANKID": "2",
                "PALS_LOCAL_SIZE": "4",
            },
            (6, 8, 2, 4, "PALS"),
        ),
        # Aurora's PALS, with PMIx, tells no size: `mpitrain launch` does
        (
            {
                "PALS_RANKID": "6",
                "PALS_LOCAL_RANKID": "2",
                "PALS_LOCAL_SIZE": "4",
                "PALS_NODEID": "1",
                "PMIX_RANK": "6",
                "MPITRAIN_SIZE": "8",
            },
            (6, 8, 2, 4, "PALS"),
        ),
        # srun with Cray's MPI: mpi/cray_shasta knows no PALS_LOCAL_SIZE
        (
            {
                "PALS_RANKID": "5",
                "PALS_NODEID": "1",
                "PMI_LOCAL_RANK": "1",
                "PMI_LOCAL_SIZE": "4",
                "SLURM_PROCID": "5",
                "SLURM_STEP_NUM_TASKS": "8",
                "SLURM_LOCALID": "1",
            },
            (5, 8, 1, 4, "srun"),
        ),
        (
            {"PALS_RANKID": "5", "PALS_LOCAL_RANKID": "1", "PMI_SIZE": "8", "PMI_LOCAL_SIZE": "4"},
            (5, 8, 1, 4, "PALS"),
        ),
        (
            {
                "SLURM_PROCID": "8",
                "SLURM_STEP_NUM_TASKS": "11",
                "SLURM_LOCALID": "0",
                "SLURM_STEP_TASKS_PER_NODE": "4(x2),3",
                "SLURM_NODEID": "2",
            },
            (8, 11, 0, 3, "srun"),
        ),
        (
            {
                "FLUX_TASK_RANK": "1",
                "FLUX_JOB_SIZE": "8",
                "FLUX_JOB_NNODES": "2",
                "FLUX_TASK_LOCAL_ID": "1",
            },
            (1, 8, 1, 4, "Flux"),
        ),
        (
            {
                "JSM_NAMESPACE_RANK": "1",
                "JSM_NAMESPACE_SIZE": "2",
                "JSM_NAMESPACE_LOCAL_RANK": "1",
                "JSM_NAMESPACE_LOCAL_SIZE": "2",
            },
            (1, 2, 1, 2, "jsrun"),
        ),
    ],
)
def test_every_launchers_variables_say_who_we_are(variables, expected):
    me = launch.identity(variables)
    assert (me.rank, me.size, me.local_rank, me.local_size, me.source) == expected


def test_torchs_variables_are_exported_and_a_set_master_is_kept():
    variables = {"MASTER_ADDR": "head", "OMP_NUM_THREADS": "5"}
    launch.export(launch.Identity(3, 4, 1, 2, "srun"), variables)
    assert {**variables, "MASTER_PORT": ""} == {
        "RANK": "3",
        "WORLD_SIZE": "4",
        "LOCAL_RANK": "1",
        "LOCAL_WORLD_SIZE": "2",
        "MASTER_ADDR": "head",
        "MASTER_PORT": "",
        "OMP_NUM_THREADS": "5",
    }


@pytest.mark.parametrize(
    "told, first",
    [
        ({"SLURM_STEP_NODELIST": "n[07-12,20],x3", "SLURM_LAUNCH_NODE_IPADDR": "10.0.0.1"}, "n07"),
        ({"SLURM_STEP_NODELIST": "login,n1"}, "login"),
        ({"SLURM_STEP_NODELIST": "n[2,5]-ib"}, "n2-ib"),
        ({"SLURM_STEP_NODELIST": "r[1-2]i0n[08,10],x3"}, "r1i0n08"),
        ({"LSB_HOSTS": "h3 h3 h4"}, "h3"),
        ({}, None),
    ],
)
def test_ranks_of_several_nodes_meet_at_rank_0s_and_not_where_srun_ran(told, first):
    variables = dict(told)
    launch.export(launch.Identity(3, 4, 1, 2, "srun"), variables)
    assert variables.get("MASTER_ADDR") == first
    launch.meet_at("host-of-rank-0", variables)
    assert variables["MASTER_ADDR"] == "host-of-rank-0"


BATCH = {
    "SLURM_JOB_ID": "7",
    "SLURM_PROCID": "0",
    "SLURM_LOCALID": "0",
    "SLURM_NODEID": "0",
    "SLURM_NNODES": "1",
    "SLURM_NTASKS": "1",
}
CYCLIC = {
    **BATCH,
    "SLURM_PROCID": "1",
    "SLURM_NODEID": "1",
    "SLURM_NNODES": "2",
    "SLURM_NTASKS": "4",
    "SLURM_STEP_NUM_TASKS": "4",
}


@pytest.mark.parametrize(
    "inherited, me, expected",
    [
        (BATCH, (2, 3, 2, 3), [2, 2, 0, 1, 3, 3]),
        (BATCH, (5, 6, 1, 2), [5, 1, 2, 3, 6, 2]),
        (CYCLIC, (1, 4, 0, 2), [1, 0, 1, 2, 4, 2]),
        ({}, (2, 3, 2, 3), []),
    ],
)
def test_in_a_slurm_job_each_rank_has_the_variables_of_a_task(inherited, me, expected):
    variables = dict(inherited)
    launch.export(launch.Identity(*me, "Hydra"), variables)
    names = ("PROCID", "LOCALID", "NODEID", "NNODES", "NTASKS", "NTASKS_PER_NODE")
    assert [int(variables[f"SLURM_{n}"]) for n in names if f"SLURM_{n}" in variables] == expected


def test_a_master_that_the_user_has_set_is_kept_when_mpi_knows_rank_0s_host():
    variables = {"MASTER_ADDR": "head"}
    launch.export(launch.Identity(3, 4, 1, 2, "srun"), variables)
    launch.meet_at("host-of-rank-0", variables)
    assert variables["MASTER_ADDR"] == "head"


def test_ranks_that_share_a_nodes_cores_share_them_between_their_threads(monkeypatch):
    for mine, threads in ((8, "2"), (3, "3")):  # of 8: all, shared by 4 ranks; 3 of its own
        variables = {}
        monkeypatch.setattr(launch.os, "cpu_count", lambda: 8)
        monkeypatch.setattr(launch, "cores", lambda mine=mine: mine)
        launch.export(launch.Identity(0, 4, 0, 4, "srun"), variables)
        assert variables["OMP_NUM_THREADS"] == threads


@pytest.mark.parametrize(
    "mask, cpuset, parent, threads",
    [
        pytest.param(64, 64, 64, 4, id="unbound in a cpuset"),
        pytest.param(64, 128, 128, 8, id="bound by socket"),
        pytest.param(32, 64, 64, 4, id="bound by socket in a cpuset"),
        pytest.param(4, 64, 64, 4, id="private"),
        pytest.param(8, 128, 8, 8, id="private behind a wrapper"),
        pytest.param(8, 8, 128, 8, id="private cpuset"),
    ],
)
def test_16_ranks_divide_only_the_cores_that_they_share(mask, cpuset, parent, threads, monkeypatch):
    masks = {0: set(range(mask)), launch.os.getppid(): set(range(parent))}

    def set_affinity(pid, cores):
        masks[pid] = set(cores) & set(range(cpuset))

    monkeypatch.setattr(launch, "_rank_pid", None)
    monkeypatch.setattr(launch.os, "environ", variables := {})
    monkeypatch.setattr(launch.os, "cpu_count", lambda: 128)
    monkeypatch.setattr(launch.os, "sched_getaffinity", masks.get)
    monkeypatch.setattr(launch.os, "sched_setaffinity", set_affinity)
    launch.export(launch.Identity(0, 16, 0, 16, "srun"), variables)
    monkeypatch.undo()
    assert variables["OMP_NUM_THREADS"] == str(threads) and masks[0] == set(range(mask))


def test_exporting_into_one_environment_says_nothing_of_another():
    srun = {"SLURM_PROCID": "0", "SLURM_STEP_NUM_TASKS": "2"}
    ours = dict(srun)
    launch.export(launch.Identity(0, 2, 0, 2, "srun"), ours)
    assert launch.by_mpi(ours) and not launch.by_mpi({**srun, "MASTER_ADDR": "head"})


def test_a_killed_rank_is_the_cause_even_if_a_peer_reports_it_first():
    report = Failure(0, "n1", 10.0, "PeerFailed", "x: rank 1's process is gone", "", 1)
    deaths = {2: Death(10.1, 9), 1: Death(10.2, 9)}
    first = cause.first_cause({0: report}, deaths, set(), {}, None)
    assert (first.rank, first.code) == (1, 137)
