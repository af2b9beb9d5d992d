"""Pictures say what they show: their texts, read from an SVG; and what is drawn as waiting."""

import json
import math
import re
from types import SimpleNamespace

import pytest

from mpitrain.cli import main
from mpitrain.cli.bench import plot
from mpitrain.cli.common import plotting
from mpitrain.cli.reports import picture
from mpitrain.cli.reports.read import Rank, Span
from mpitrain.errors import UsageError
from mpitrain.runtime import progress
from mpitrain.runtime.preemption import outcome

pytestmark = pytest.mark.long
matplotlib = pytest.importorskip("matplotlib")


@pytest.fixture
def texts(tmp_path, monkeypatch):
    """Return a function that draws into a file, and returns all texts in it as one."""
    monkeypatch.setitem(matplotlib.rcParams, "svg.fonttype", "none")

    def read(draw):
        draw(str(tmp_path / "a.svg"))
        return " ".join(re.findall(r"<text[^>]*>([^<]*)<", (tmp_path / "a.svg").read_text()))

    return read


def test_a_simulation_says_so_and_what_efficiency_is(texts, capsys):
    words = ["simulate", "step", "--ranks", "2..16", "--per-node", "4", "--plot"]
    found = texts(lambda path: main([*words, path]))
    assert "Simulated, not measured: training resnet50" in found and "2 4 8 16 ranks" in found
    assert "Efficiency: the time of a step on one rank" in found and "10gbe, 4 ranks per" in found


def test_a_picture_goes_elsewhere_from_a_folder_that_cannot_be_written(tmp_path, monkeypatch):
    monkeypatch.setattr(plotting.os, "access", lambda path, mode: str(path) != ".")
    picture = tmp_path / "a.svg"
    assert main(["simulate", "step", "--ranks", "2", "--plot", str(picture)]) == 0
    assert picture.stat().st_size


def test_a_benchmark_names_machine_ranks_and_the_shaded_band(texts):
    rows = [
        SimpleNamespace(name=name, nbytes=nbytes, seconds=1e-6, low=1e-6, high=2e-6, bound=1e-7)
        for name in ("auto", "mpi")
        for nbytes in (8, 1 << 20)
    ]
    sheet = SimpleNamespace(
        rows=rows,
        benchmark="all_reduce",
        dtype="float32",
        measured={"where": "2 ranks on 1 node (n1)", "when": "2026-01-31"},
    )
    found = texts(lambda path: plot.draw(sheet, path))
    for said in (
        "all_reduce of float32",
        "8 1M",
        "2 ranks on 1 node (n1)",
        "2026-01-31",
        "half of the calls lie",
        "mpitrain, auto",
        "the MPI library itself",
    ):
        assert said in found


def rank(number, leaves):
    bucket = {"lane": "world buckets", "place": 7}
    spans = [
        Span("steps", "step", 0.0, 1.0, {"step": 1}),
        Span("program", "forward", 0.0, 0.5, {}),
        Span("world buckets: 0", "bucket 0", leaves, 0.9, bucket),
        Span("world buckets: 1", "bucket 1", leaves, 0.9, bucket | {"place": 8}),
    ]
    return Rank(number, 2, "n1", [], spans)


def test_a_step_names_its_rows_and_nothing_travels_before_the_last_rank_has_come(texts):
    ranks = [rank(0, 0.5), rank(1, 0.8)]
    complete = picture.all_have_come(ranks)
    assert picture.pieces(ranks[0].spans[2], complete) == [
        (0.5, 0.8, picture.AWAITS),
        (0.8, 0.9, picture.TRAVELS),
    ]
    found = texts(lambda path: picture.draw(ranks, 1, path))
    assert "Step 1 since the program last started, on 2 ranks (n1)" in found
    for said in ("rank 1: gradients (concurrent)", "milliseconds", "collective waits for other"):
        assert said in found


@pytest.mark.parametrize("path, said", [("a.txt", "try a.png"), ("nowhere/a.png", "'nowhere'")])
def test_a_file_that_cannot_be_drawn_is_refused_before_the_work(path, said):
    with pytest.raises(UsageError, match=said):
        plotting.pyplot("--plot", path)


def test_dollar_signs_are_text_but_logarithmic_ticks_stay_formulas(texts):
    name = "gpt_$RUN_$SEED"
    figure, axes = plotting.pyplot("").subplots()
    axes.semilogx([1, 1000], [0, 1], label=name)
    axes.set_title(name)
    axes.set_yticks([0, 1], ["plain", name])
    axes.legend()
    found = texts(lambda path: plotting.finish(figure, path, name))
    assert found.count(name) == 4 and "mathdefault" not in found


@pytest.fixture
def report(tmp_path, monkeypatch):
    """Return a function that draws a run of these rows; it returns the axes of loss and time."""
    figures = []
    monkeypatch.setattr(plotting, "finish", lambda figure, *_: figures.append(figure))

    def draw(rows):
        lines = [json.dumps({"kind": "step", **row}) for row in rows]
        (tmp_path / "metrics.jsonl").write_text("\n".join(lines))
        assert main(["report", str(tmp_path), "--picture", str(tmp_path / "a.png")]) == 0
        plotting.pyplot("").close(figures[-1])
        return figures[-1].axes

    return draw


def test_a_run_is_drawn_without_its_lost_steps_and_with_its_nans_marked(report, capsys):
    first = [(10, 1, 4.0), (20, 2, None), (30, 3, 2.0), (40, 4, 9.0)]
    resumed = [(40, 1003, 1.0), (50, 1004, 0.0002)]
    rows = [{"step": step, "time": time, "loss": loss} for step, time, loss in first + resumed]
    rows.insert(2, {"step": 1, "time": 2.5, "accuracy": 0.5})  # by epoch
    loss, time = report(rows)
    curve, marks = loss.lines
    assert list(curve.get_ydata()) == pytest.approx([4, math.nan, 2, 1, 2e-4], nan_ok=True)
    assert "step 50, loss 0.0002" in capsys.readouterr().out
    assert list(marks.get_xdata()) == [20]
    assert list(time.lines[0].get_ydata()) == pytest.approx([0.1, 0.1, 100, 0.1])
    assert time.get_ylim()[1] < 1, "the wait for the restart must not flatten the curve"


def test_a_restart_is_marked_and_its_pause_is_no_step_time(report, tmp_path, monkeypatch):
    for start, steps in (100.0, (10, 20, 30)), (900.0, (40, 50)):
        progress._first_record_time.cache_clear()  # as in a new process
        for step in steps:
            with monkeypatch.context() as patch:
                patch.setattr(progress.time, "time", lambda now=start + step: now)
                progress.record(tmp_path, step, loss=1.0)
    progress._first_record_time.cache_clear()
    lines = (tmp_path / "metrics.jsonl").read_text().splitlines()
    loss, time = report(map(json.loads, lines))
    assert time.lines[0].get_xydata().tolist() == [[20, 1], [30, 1], [50, 1]]
    assert [text.get_text() for text in loss.get_legend().get_texts()] == ["restart"]
    assert [line[0][0] for line in time.collections[0].get_segments()] == [30]


def test_a_run_without_a_loss_or_any_record_is_drawn_too(report, tmp_path):
    loss, time = report([{"step": step, "time": 2.0 * step} for step in (1, 2, 3)])
    assert "mt.record" in loss.get_title() and list(time.lines[0].get_ydata()) == [2, 2]
    outcome.note_start(tmp_path)
    assert "not recorded" in report([])[1].get_title()
