"""When a run stops and saves: signals, the time limit, the interval; a clock that tests set."""

import os
import signal
from types import SimpleNamespace

import numpy as np
import pytest

from mpitrain import config
from mpitrain.runtime.preemption import ending, outcome, timing


class Clock:
    def __init__(self):
        self.now = 1000.0

    def __call__(self):
        return self.now


class Ranks:
    """A communicator whose other rank holds `others` reasons."""

    def __init__(self, others=(), rank=0, nodes=1):
        self.rank, self.node_count, self.others = rank, nodes, list(others)
        self.control = SimpleNamespace(stop=False, save=False, ending=None)

    def all_gather_object(self, o):
        return [o, self.others]

    def broadcast_object(self, o, root=0):
        return o


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Return a function that makes an Ending; signal handlers are put back afterwards."""
    monkeypatch.setenv("MPITRAIN_RUN_DIR", str(tmp_path))
    for name in ("MPITRAIN_JOB_END", "SLURM_JOB_END_TIME"):
        monkeypatch.delenv(name, raising=False)
    handlers = {number: signal.getsignal(number) for number in ending.SIGNALS}
    clock = Clock()

    def make(comm=None, **options):
        made = ending.Ending(comm or Ranks(), clock=clock, **options)
        made.clock = clock
        return made

    yield make
    for number, handler in handlers.items():
        signal.signal(number, handler)


def test_the_environment_names_the_run_directory(tmp_path, run):
    assert config.environment().run_dir == str(tmp_path)


@pytest.mark.parametrize(
    "number, code",
    [(signal.SIGUSR1, 75), (signal.SIGUSR2, 75), (signal.SIGTERM, 76), (signal.SIGINT, 76)],
)
def test_a_signal_sets_a_flag_and_nothing_else(tmp_path, run, number, code):
    made = run()
    os.kill(os.getpid(), number)
    assert made.comm.control.stop and outcome.read(tmp_path) is None
    assert made.stopped(7) == code
    assert outcome.read(tmp_path).code == code and "step 7" in outcome.read(tmp_path).why


def test_a_second_signal_of_a_kind_does_what_it_did_before(run):
    seen = []
    signal.signal(signal.SIGUSR1, lambda *_: seen.append("before"))
    run()
    os.kill(os.getpid(), signal.SIGUSR1)
    assert seen == []
    os.kill(os.getpid(), signal.SIGUSR1)
    assert seen == ["before"]


@pytest.mark.parametrize(
    "variables, passed_on",
    [
        ({"LSB_JOBID": "7"}, []),
        ({"LSB_JOBID": "7", "LSB_INTERACTIVE": "Y"}, [signal.SIGINT]),
        ({"PBS_JOBID": "7"}, [signal.SIGINT]),
        ({"SLURM_JOB_ID": "7"}, [signal.SIGINT]),
    ],
)
def test_in_a_job_only_a_second_ctrl_c_is_passed_on(run, monkeypatch, variables, passed_on):
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    seen = []
    for number in ending.SIGNALS:
        signal.signal(number, lambda number, _: seen.append(number))
    run()
    for number in 2 * ending.SIGNALS:
        signal.raise_signal(number)
    assert seen == passed_on


@pytest.mark.parametrize(
    "others, file, code",
    [
        (["warned"], None, 75),
        (["terminated"], None, 76),
        (["terminated", "limit"], None, 75),
        (["limit"], "", 76),  # a person's wish is stronger than the time
        ([], "requeue\nthe job is preempted", 75),
        (["terminated"], "requeue\n", 75),
        ([], "", 76),
    ],
)
def test_the_strongest_reason_of_any_rank_or_file_decides(tmp_path, run, others, file, code):
    if file is not None:
        (tmp_path / "stop").write_text(file)
    made = run(Ranks(others))
    assert made.stopped(3) == code
    if file and "preempted" in file:
        assert "preempted" in outcome.read(tmp_path).why


def test_a_run_stops_when_the_margin_begins_and_not_before(run):
    made = run(time_limit=600)
    last = 600 - timing.stop_margin(0.0, 10.0)
    made.look()
    for seconds in (10, 20, last - 1):
        made.clock.now = 1000 + seconds
        made._looked_at = made.clock.now - 10  # steps of 10 s
        made.look()
        assert not made.comm.control.stop, seconds
    made.clock.now = 1000 + last + 1
    made._looked_at = made.clock.now - 10
    made.look()
    assert made.comm.control.stop
    assert made.stopped(1) == 75


def test_the_job_ends_when_the_batch_system_says(run, monkeypatch):
    monkeypatch.setenv("SLURM_JOB_END_TIME", "1030")
    made = run()
    made.look()
    assert made.comm.control.stop


def test_a_slow_save_makes_the_margin_larger_also_after_a_restart(tmp_path, run):
    made = run(time_limit=10_000)
    with made.saving(5):
        made.clock.now += 400
    assert outcome.read_saved(tmp_path) == (5, 400.0)
    again = run(time_limit=800)
    again.look()
    assert again.comm.control.stop, "two saves of 400 s need all of 800 s"


def test_a_failed_save_is_not_noted(tmp_path, run):
    made = run()
    with pytest.raises(OSError), made.saving(5):
        raise OSError
    assert outcome.read_saved(tmp_path)[0] == 0


def test_only_the_first_ranks_clock_counts(run):
    made = run(Ranks(rank=1), time_limit=1)
    made.clock.now += 100
    made.look()
    assert not made.comm.control.stop


def test_saves_by_the_clock_are_asked_for_after_the_interval(run):
    made = run(save_every=True)
    with made.saving(1):
        made.clock.now += 2.0
    made.look()
    assert not made.comm.control.save
    made.clock.now += made.interval + 1
    made.look()
    assert made.comm.control.save
    assert not run().comm.control.save


@pytest.mark.parametrize("save, between", [(1, 1000), (10, 1000), (100, 1000), (60, 86400)])
def test_the_interval_is_near_the_least_of_the_expected_time(save, between):
    """Daly's model: failures come exponentially, a segment that is cut is repeated from its start.

    The expected time of a segment of work `tau` and a save is M (exp((tau + save) / M) - 1).
    """
    work = np.linspace(1, 20 * np.sqrt(2 * save * between), 200_000)
    cost = between * np.expm1((work + save) / between) / work
    found = timing.optimal_interval(save, between) - save
    assert np.interp(found, work, cost) < 1.002 * cost.min()


def test_the_interval_is_daly_s_where_saves_cost_more_than_failures():
    assert timing.optimal_interval(2000, 1000) == 3000


def test_saving_by_the_clock_takes_a_small_share_and_loses_half_an_hour_at_most():
    assert timing.save_interval(1e-5, 1) == timing.MIN_INTERVAL
    assert timing.save_interval(60, 1) == timing.MAX_INTERVAL
    assert timing.save_interval(300, 1) == 300 / timing.SAVE_SHARE
    assert timing.save_interval(5, 500) == pytest.approx(
        timing.optimal_interval(5, 200 * 86400 / 500)
    )
