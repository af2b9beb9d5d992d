"""A stalled job of many nodes is analysed once, with few calls; nodes and time are simulated."""

import collections
import json
import os
import time

import pytest
from line_counts import count_lines

from mpitrain.cli.launcher import why
from mpitrain.executors.watchdog import analysis, copies, monitor, status, watch
from mpitrain.executors.watchdog.layout import Layout
from mpitrain.utils import filesystem

RUN = "this run"


def page(rank, size, waits=None, **rest):
    """The page of a rank that has made 8 calls on each lane, and a ninth on the lane `waits`."""
    lanes = [
        {"name": name, "calls": 8 + (name == waits), "last": {"7": name}}
        for name in ("verbs", "buckets")
    ]
    return {
        "run": RUN,
        "rank": rank,
        "host": f"n{rank // 2}",
        "pid": 1,
        "time": time.time(),
        "busy": "",
        "doing": "in no call",
        "call": waits or "",
        "waits": bool(waits),
        "awaits": waits and [waits, 8],
        "stalled": [[waits, 8, waits, size]] if waits else [],
        "lanes": lanes,
        **rest,
    }


class Mailbox:
    """Stands in for RemoteStatus."""

    def __init__(self, job, rank):
        self.job, self.rank = job, rank

    def send(self, peer, tag, data):
        self.job.calls["message"] += 1
        self.job.mail[peer].append((self.rank, tag, data))

    def poll(self):
        return self.job.mail.pop(self.rank, [])


class Job:
    """Nodes of two ranks, which exchange through files or messages."""

    def __init__(self, folder, patch, nodes, transport):
        self.size, self.now, self.stopped = 2 * nodes, 1000.0, set()
        self.progressing = set()  # ranks that are not stalled with the others
        self.calls, self.mail = collections.Counter(), collections.defaultdict(list)
        self.run_dir = str(folder / f"run-{nodes}") if transport == "files" else ""
        self.states, self.pages, self.monitors, self.analysers = {}, [], [], set()
        patch.setattr(time, "time", lambda: self.now)
        patch.setattr(time, "monotonic", lambda: self.now)
        patch.setattr(analysis.run_clock, "now", lambda: self.now)
        for owner, name in [(os, "open"), (os, "lstat"), (os, "listdir"), (os, "replace")]:
            self._count(patch, owner, name, lambda path, *_: f"run-{nodes}" in str(path), "file")
        self._count(patch, analysis.Analyser, "analyse", self._note_analyser, "analysis")
        ranks = [(2 * node, 2 * node + 1) for node in range(nodes)]
        for rank in range(self.size):
            directory = str(folder / f"shm-{nodes}-{rank // 2}")
            layout = Layout(rank // 2, ranks, transport == "files")
            remote = Mailbox(self, rank) if transport == "messages" else None
            self.pages.append(status.Page(status.page_path(directory, rank)))
            self.monitors.append(
                monitor.Monitor(rank, layout, directory, RUN, self.run_dir, remote)
            )

    def _note_analyser(self, analyser, _):
        self.analysers.add(analyser)
        return True

    def _count(self, patch, owner, name, counts, kind):
        function = getattr(owner, name)

        def counted(*arguments, **options):
            self.calls[kind] += counts(*arguments)
            return function(*arguments, **options)

        patch.setattr(owner, name, counted)

    def run(self, seconds, stalled=True):
        """Let all ranks that are not stopped tick; return the calls that they made."""
        self.calls.clear()
        for _ in range(seconds):
            self.now += 1.0
            running = [rank for rank in range(self.size) if rank not in self.stopped]
            for rank in running:
                state = self.states.get(rank, {"waits": "buckets"} if stalled else {})
                self.pages[rank].write(page(rank, self.size, **state))
            for rank in running:
                self.monitors[rank].tick(stalled and rank not in self.progressing)
        return self.calls.copy()

    def findings(self):
        """Return what each rank that waits knows of its wait."""
        waiting = set(range(self.size)) - self.stopped - self.states.keys()
        return [analysis.find_wait(self.monitors[rank].report, "buckets", 8) for rank in waiting]


@pytest.fixture(params=["files", "messages"])
def make_job(request, tmp_path, monkeypatch):
    return lambda nodes: Job(tmp_path, monkeypatch, nodes, request.param)


def test_training_makes_as_many_calls_on_any_number_of_nodes(tmp_path, monkeypatch):
    counts = []
    for nodes in (2, 16):
        job = Job(tmp_path, monkeypatch, nodes, "files")
        job.run(1, stalled=False)
        counts.append(job.run(80, stalled=False))
        assert sorted(why.pages(job.run_dir)) == list(range(job.size))
        assert not why.silent(why.pages(job.run_dir))
    assert counts[0] == counts[1] and 32 <= counts[0]["file"] <= 4 * 32  # a copy in 2.5 s


@pytest.mark.rare
def test_a_stall_costs_calls_per_node_and_backs_off(make_job):
    nodes, rounds = 13, 11  # in the first minute, at intervals that grow by half
    job = make_job(nodes)
    job.states[5] = {}
    first = job.run(60)
    assert first["analysis"] <= 2 * rounds
    assert 0 < first["file"] + first["message"] <= 8 * nodes * rounds
    later = job.run(60)
    # Two rounds, and the analysing node reads one file a second, after refreshing its directory.
    assert later["analysis"] <= 3 and later["file"] + later["message"] <= 8 * nodes * 2 + 2 * 60
    assert all("not arrived: rank 5; rank 5 on n2" in one["others"] for one in job.findings())


@pytest.mark.long
def test_an_announcement_reaches_every_rank_however_late_it_is_made(make_job):
    job = make_job(5)
    job.states[7] = {}
    job.run(40)
    assert not any(one["busy"] for one in job.findings())
    job.states[7] = {"busy": "validation"}
    job.run(15)
    assert all(one["busy"] for one in job.findings())


def test_an_announcement_reaches_a_node_whose_clock_is_behind():
    def make_copy(node, behind, **state):
        written = time.time() - behind
        pages = [page(node, 2, time=written, interval=1, **state)]
        return copies.Copy(RUN, node, written, 0.0, True, pages)

    latest = [make_copy(0, 0, busy="validation"), make_copy(1, 60, waits="buckets")]
    assert analysis.find_wait(analysis.Analyser(2, 2).analyse(latest), "buckets", 8)["busy"]


def test_an_announcement_that_has_ended_does_not_excuse_a_node_that_stops(make_job):
    job = make_job(2)
    job.states[2] = {"busy": "the first step"}
    job.run(1, stalled=False)  # too short for a stall, but in the node's first copy
    job.states[2] = {}
    job.run(1, stalled=False)
    job.stopped = {2, 3}
    job.run(20)
    assert [finding["busy"] for finding in job.findings()] == [False, False]


def test_a_node_that_still_makes_progress_is_known_to_be_alive(make_job):
    """The others wait for it at the end of the program, beyond the timeout."""
    job = make_job(3)
    job.states, job.progressing = {4: {}, 5: {}}, {4, 5}
    job.run(20)
    assert all(one["alive"] for one in job.findings())


def test_a_node_is_alive_until_its_next_copy_is_overdue(monkeypatch):
    analyser, alive = analysis.Analyser(2, 512), []
    progressing = copies.Copy(RUN, 0, time.time(), 1280.0, False, [page(0, 2)])
    for now in (0, 1300, 1500):
        monkeypatch.setattr(analysis.run_clock, "now", lambda now=now: now)
        waiting = copies.Copy(RUN, 1, time.time(), 0.0, True, [page(1, 2, "buckets")])
        report = analyser.analyse([progressing, waiting])
        alive.append(analysis.find_wait(report, "buckets", 8)["alive"])
    assert alive == [True, True, False]


@pytest.mark.long
@pytest.mark.parametrize("after", [0, pytest.param(20, marks=pytest.mark.rare)])
@pytest.mark.parametrize("stopped", [{0}, {1}, {0, 1}, {0, 1, 2, 3}], ids=str)
@pytest.mark.waits
def test_a_leader_or_analysing_node_that_stops_is_replaced_and_named(make_job, stopped, after):
    job = make_job(5)
    job.run(1, stalled=False)
    job.states = {rank: {} for rank in stopped}
    job.run(after)
    job.stopped = stopped
    job.run(50 if after and len(stopped) > 2 else 15)  # the standby node is lost too
    job.states[9] = {"waits": "buckets", "asked": job.now}  # its deadline has come
    job.run(int(watch.PATIENCE))
    others = analysis.find_wait(job.monitors[9].report, "buckets", 8)["others"]
    assert f" {', '.join(map(str, sorted(stopped)))}; rank {min(stopped)}" in others
    assert "not heard of" in others or "no answer" in others
    if not after:
        job.analysers.clear()
        job.run(13)
        assert len(job.analysers) == 1


@pytest.mark.long
def test_the_first_node_analyses_again_once_it_is_back(make_job):
    job = make_job(5)
    job.states, job.stopped = {0: {}}, {0, 1}
    job.run(20)
    job.stopped = set()
    job.run(40)
    assert {one.report["id"][0] for one in job.monitors} == {0}


def test_a_deadlock_across_nodes_is_reported_within_seconds(make_job):
    job = make_job(5)
    job.states[7] = {"waits": "verbs"}
    job.run(8)
    assert {one.report["deadlock"]["culprit"] for one in job.monitors} == {7}


def test_with_neither_files_nor_messages_each_node_analyses_its_own_pages(tmp_path, monkeypatch):
    job = Job(tmp_path, monkeypatch, 3, "neither")
    job.states[3] = {"busy": "validation"}
    job.run(2)
    findings = [analysis.find_wait(job.monitors[rank].report, "buckets", 8) for rank in (0, 2)]
    assert [finding["busy"] for finding in findings] == [False, True]


def straggler(rank, size):
    return page(rank, size, "buckets" if rank else None)


def deadlock(rank, size):
    return page(rank, size, "buckets" if rank else "verbs")


def chain(rank, size):
    """Each rank is at another call of one lane, and the first computes."""
    lanes = [{"name": "verbs", "calls": rank + 1, "last": {str(rank): f"call {rank}"}}]
    stalled = [["verbs", rank, f"call {rank}", size]] if rank else []
    awaits = ["verbs", rank] if rank else None
    return {**page(rank, size, "verbs"), "awaits": awaits, "stalled": stalled, "lanes": lanes}


def pairs(rank, size):
    """In each group of two ranks, one waits for the other."""
    name, waits = f"group {rank // 2}", rank % 2
    lanes = [{"name": name, "calls": waits, "last": {}}]
    state = {"awaits": [name, 0], "stalled": [[name, 0, "barrier", 2]]} if waits else {}
    return {**page(rank, size), **state, "lanes": lanes}


@pytest.mark.long
@pytest.mark.parametrize(
    "make_page",
    [straggler, *(pytest.param(one, marks=pytest.mark.long) for one in (deadlock, chain, pairs))],
)
def test_the_analysis_is_linear_in_the_ranks(make_page, monkeypatch):
    steps = {}
    for size in (64, 4096):
        analyser = analysis.Analyser(size)
        for now in (1.0, 2.0):  # a deadlock is reported by the second analysis
            monkeypatch.setattr(time, "time", lambda now=now: now)
            pages = [make_page(rank, size) for rank in range(size)]
            latest = [copies.Copy(RUN, 0, now, 1.0, True, pages)]
            if now == 1.0:
                analyser.analyse(latest)
        with count_lines(folder="") as counts:
            report = analyser.analyse(latest)
        steps[size] = counts.total()
        assert report["waits"] and bool(report["deadlock"]) == (make_page is deadlock)
        assert make_page is pairs or len(json.dumps(report)) < 20_000
    assert steps[4096] <= 1.1 * 64 * steps[64]


def test_a_copy_is_read_back_and_stores_equal_lanes_once():
    pages = [straggler(rank, 64) for rank in range(64)]
    copy = copies.Copy(RUN, 3, 1.0, 2.0, True, pages)
    data = copies.encode(copy)
    assert copies.decode(data, {}) == copy and data.count(b'"calls"') == 4


def test_what_others_put_among_the_pages_is_neither_read_nor_written(tmp_path):
    files, outside = copies.SharedFiles(str(tmp_path)), tmp_path / "outside"
    copy = copies.Copy(RUN, 0, 1.0, 2.0, True, [straggler(0, 2)])
    outside.mkdir()
    os.symlink(outside, files.folder)
    files.write_copy(copy)
    assert not list(outside.iterdir())
    os.unlink(files.folder)
    files.write_copy(copy)
    for name in ("node-00001.pages", "rank-00001.page", copies.REPORT):
        os.mkfifo(os.path.join(files.folder, name))
    for number, text in enumerate([b"", b"[]", b"{}", b"[" * 100_000], 2):
        filesystem.replace_file(os.path.join(files.folder, f"node-{number}.pages"), text)
    status.publish_page(status.page_path(files.folder, 2), {"rank": 2})
    assert files.read_copies() == [copy] and files.read(copies.REPORT, RUN) is None
    assert list(why.pages(str(tmp_path))) == [0]
