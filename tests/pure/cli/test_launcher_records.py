"""The run directory as the launcher reads it: each record once, nothing where nothing is new."""

import contextlib
import os
import random
import sys
from pathlib import Path

import pytest

from mpitrain.cli.launcher import job, jobs, logs, main
from mpitrain.cli.launcher.command import Command
from mpitrain.errors import UsageError
from mpitrain.runtime import records
from mpitrain.runtime.preemption import outcome

RANKS = 50
_counting = []  # [(folder, {event: how often})], the innermost last; a hook cannot be removed


@contextlib.contextmanager
def counted(folder):
    """Yield {event: how often} of what Python opens and lists in `folder` meanwhile."""
    seen = {"open": 0, "os.scandir": 0, "os.listdir": 0}
    _counting.append((str(folder), seen))
    if len(_counting) == 1:
        sys.addaudithook(_count)
    yield seen
    _counting[-1] = ("", seen)


def _count(event, arguments):
    folder, seen = _counting[-1]
    if folder and event in seen and str(arguments[0]).startswith(folder):
        seen[event] += 1


def start(folder, ranks):
    for rank in ranks:
        records.started(folder, rank)
    long_ago(folder)


def long_ago(folder):
    """Set the directory's time back: a change within a moment of the last may not move it."""
    os.utime(folder, (1.0, 1.0))


def test_records_are_read_back_and_cleared_and_other_files_stay(tmp_path):
    (tmp_path / "metrics.jsonl").write_text("mine")
    (tmp_path / "stop").touch()
    records.started(tmp_path, 2)
    records.failed(tmp_path, 2, "ValueError", "bad\nvalue", "trace", 3)
    records.ended(tmp_path, 1)
    assert records.failures(tmp_path)[2].message == "bad\nvalue"
    assert records.processes(tmp_path)[2].rank == 2
    assert records.Reader(tmp_path).look().ended == {1}
    records.clear(tmp_path)
    assert [path.name for path in tmp_path.iterdir()] == ["metrics.jsonl"]


def test_a_record_that_cannot_be_written_hides_nothing(tmp_path):
    records.failed(tmp_path / "gone", 0, "ValueError", "bad", "", 1)


def test_many_looks_read_each_record_once_and_list_nothing_twice(tmp_path, monkeypatch):
    monkeypatch.setattr(records, "LIST_SECONDS", 1e9)
    start(tmp_path, range(RANKS))
    reader = records.Reader(tmp_path)
    with counted(tmp_path) as seen:
        for _ in range(100):
            assert sorted(reader.look().processes) == list(range(RANKS))
    assert seen == {"open": RANKS, "os.scandir": 1, "os.listdir": 0}

    records.failed(tmp_path, 7, "ValueError", "bad", "", 1)
    records.ended(tmp_path, 3)
    with counted(tmp_path) as seen:
        for _ in range(100):
            assert list(reader.look().failures) == [7] and reader.ended == {3}
    assert seen == {"open": 1, "os.scandir": 1, "os.listdir": 0}  # an end is told by its name


def test_what_does_not_move_the_directorys_time_is_seen_by_the_next_listing(tmp_path, monkeypatch):
    start(tmp_path, [0])
    monkeypatch.setattr(records, "LIST_SECONDS", 1e9)
    reader = records.Reader(tmp_path).look()
    start(tmp_path, [1])
    assert list(reader.look().processes) == [0]
    assert sorted(reader.look(surely=True).processes) == [0, 1]
    start(tmp_path, [2])
    monkeypatch.setattr(records, "LIST_SECONDS", 0.0)
    assert sorted(reader.look().processes) == [0, 1, 2]


def test_a_record_that_takes_the_place_of_another_is_read(tmp_path):
    records.failed(tmp_path, 0, "ValueError", "first", "", 1)
    reader = records.Reader(tmp_path).look()
    records.failed(tmp_path, 0, "ValueError", "second", "", 1)
    assert reader.look(surely=True).failures[0].message == "second"


def test_a_directory_that_is_gone_hides_nothing_that_was_read(tmp_path):
    folder = tmp_path / "run"
    folder.mkdir()
    records.started(folder, 0)
    reader = records.Reader(folder).look()
    (folder / "rank.0").unlink()
    folder.rmdir()
    assert list(reader.look(surely=True).processes) == [0]


@pytest.mark.long
def test_a_launch_reads_each_ranks_record_once(tmp_path):
    program = (sys.executable, "-c", "import time; time.sleep(1)")
    start(tmp_path, range(RANKS))
    with (
        counted(tmp_path / "rank.") as seen,
        job.Job(
            Command(program, {}, None), RANKS, tmp_path, dict(os.environ), watch=False
        ) as running,
    ):
        assert running.run() == 0
    assert seen["open"] == RANKS


def test_the_more_ranks_the_slower_the_pace_and_never_slower_than_a_bound():
    assert [job.pace(size) for size in (1, 2, 100)] == [job.TICK] * 3
    assert job.pace(1000) == 1.0 and job.pace(100_000) == job.SLOWEST_LOOK


@pytest.mark.parametrize("seed", range(5))
def test_the_last_lines_are_those_of_the_whole_file_wherever_blocks_end(
    tmp_path, monkeypatch, seed
):
    draw = random.Random(seed)
    lines = ["é" * draw.randrange(12) for _ in range(40)]
    path = Path(tmp_path, "log")
    path.write_text("\n".join(lines) + draw.choice(["", "\n"]) + "last\n", encoding="utf-8")
    whole = path.read_text(encoding="utf-8").split("\n")[:-1]
    for block in (1, 7, 64, 1 << 16):
        monkeypatch.setattr(logs, "BLOCK", block)
        for count in (0, 1, 5, 39, 40, 41, 100):
            assert logs.last_lines(path, count) == (whole[-count:] if count else [])


def test_of_a_log_of_sixty_gigabytes_only_the_end_is_read(tmp_path):
    with open(tmp_path / "log", "wb") as file:
        file.truncate(1 << 36)  # a hole: it takes no space
        file.seek(0, os.SEEK_END)
        file.write(b"\none\ntwo\nthree")
    assert logs.last_lines(tmp_path / "log", 2) == ["two", "three"]


def test_a_torn_record_hides_no_other_and_is_read_once_it_is_whole(tmp_path):
    start(tmp_path, range(3))
    torn = tmp_path / "rank.1"
    whole = torn.read_text()
    for text in ("", "{", "[1, 2]", '{"rank": 1}'):
        torn.write_text(text)
        reader = records.Reader(tmp_path)
        assert set(reader.look().processes) == {0, 2}
    torn.write_text(whole)
    assert set(reader.look(surely=True).processes) == {0, 1, 2}


def test_of_run_directories_the_first_is_taken_that_no_launch_uses(tmp_path, capsys):
    with records.claim(tmp_path):
        assert records.claim(tmp_path) is None
        assert main._claimed([tmp_path])[0] == tmp_path  # whose claim may be that of a lost node
        assert "another launch seems to use" in capsys.readouterr().err
        beside, claim = main._claimed([tmp_path, tmp_path / "2"])
        claim.close()
        assert beside == tmp_path / "2"
    records.claim(tmp_path).close()


@pytest.mark.parametrize("kind", ["link", "fifo"])
def test_links_and_fifos_in_a_run_directory_are_not_used(tmp_path, kind):
    run, notes = tmp_path / "run", tmp_path / "notes"
    (run / "logs").mkdir(parents=True)
    notes.write_text("mine")
    for name in (".launch", "stop", "save", "signals", "failed.0", "logs/rank-0000.log"):
        os.mkfifo(run / name) if kind == "fifo" else (run / name).symlink_to(notes)
    with pytest.raises(PermissionError, match="not a regular file"):
        records.claim(run)
    with pytest.raises(UsageError, match="not a regular file"):
        jobs.main(["tail", str(run)])
    logs.Logs(run, "title").line(0, "text")
    outcome.note_signal(run, 15)
    assert not records.failures(run) and outcome.signals(run) == [15]
    outcome.note(run, outcome.SAVES_ON_REQUEST, "yes")
    assert jobs.main(["stop", str(run)]) == jobs.main(["save-now", str(run)]) == 0
    assert notes.read_text() == "mine" and (run / "stop").is_file() and (run / "save").is_file()
