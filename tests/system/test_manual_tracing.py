"""docs/schedules.md and docs/tracing.md: their examples against plain torch, and the figure."""

import runpy
from pathlib import Path
from types import SimpleNamespace
from xml.etree import ElementTree

import pytest
import torch
from pages import blocks
from torch.nn.functional import mse_loss
from torch.nn.utils import clip_grad_norm_, parameters_to_vector

from mpitrain import trace
from mpitrain.cli.reports import read

pytestmark = pytest.mark.long
FIGURES = Path(__file__).resolve().parents[2] / "docs" / "figures"


def new_model():
    torch.manual_seed(0)
    return torch.nn.Sequential(torch.nn.Linear(64, 256), torch.nn.Tanh(), torch.nn.Linear(256, 1))


def batches(rank, count):
    generator = torch.Generator().manual_seed(rank)
    return [torch.randn(32, 64, generator=generator) for _ in range(count)]


def joined(count):
    return [torch.cat(pair) for pair in zip(batches(0, count), batches(1, count), strict=True)]


def train(model, optimizer, data, max_norm=None):
    for x in data:
        model.zero_grad()
        mse_loss(model(x), x.mean(dim=1, keepdim=True)).backward()
        if max_norm:
            clip_grad_norm_(model.parameters(), max_norm)
        optimizer.step()


def runs_of(manual, script):
    return [run for run in manual.follow("schedules.md").runs if script in run.command]


def assert_has_weights(run, model):
    for weights in run.weights:
        expected = parameters_to_vector(model.parameters())
        torch.testing.assert_close(weights, expected, rtol=0, atol=1e-6)


def test_each_schedule_and_bucket_size_trains_the_weights_of_plain_torch(manual):
    model = new_model()
    train(model, torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.5), joined(30))
    runs = runs_of(manual, "train.py")[:-1]
    assert {run.command.split()[-1] for run in runs} == {"at_end", "wait_free", "priority", "dear"}
    for run in runs:
        assert_has_weights(run, model)


def test_dear_clips_like_plain_torch_and_the_view_is_current(manual):
    model = new_model()
    train(model, torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.5), joined(30), 0.1)
    run = runs_of(manual, "train.py")[-1]
    assert_has_weights(run, model)
    assert float(run.output.split()[-1]) == pytest.approx(model[2].bias.item(), abs=1e-5)


def test_join_averages_over_the_ranks_that_still_have_batches(manual):
    model = new_model()
    for step, x in enumerate(2 * [*joined(3), *batches(1, 5)[3:]]):
        train(model, torch.optim.SGD(model.parameters(), lr=0.05 * 0.9**step), [x])
    assert_has_weights(*runs_of(manual, "uneven.py"), model)


def test_the_stages_train_the_weights_of_plain_torch(manual):
    model, data = new_model(), joined(30)
    optimizer = torch.optim.SGD(model[2].parameters(), lr=0.05)
    train(model, optimizer, data[:10])
    optimizer.add_param_group({"params": model[0].parameters(), "lr": 0.01})
    train(model, optimizer, data[10:20])
    train(model, torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9), data[20:])
    assert_has_weights(*runs_of(manual, "stages.py"), model)


def test_the_figure_is_current_and_each_of_its_steps_is_faster_than_the_one_above():
    pytest.importorskip("matplotlib")
    figure = runpy.run_path(str(FIGURES / "schedules.py"))["draw"]()
    labels = [axes.texts[-1].get_text() for axes in figure.axes]
    assert set(labels) <= set(ElementTree.parse(FIGURES / "schedules.svg").getroot().itertext())
    times = [float(label.removesuffix(" ms")) for label in labels]
    assert times[:2] == [18 + (1.5 + 18) + 9, 2 + 9 * (1.5 + 2) + 9]  # compute, network, forward
    assert times == sorted(set(times), reverse=True)


def test_the_report_counts_the_steps_saves_and_bytes_of_the_traced_program(manual):
    pytest.importorskip("matplotlib")
    page = manual.follow("tracing.md")
    lines = [line.split() for line in page.runs[1].output.splitlines()]
    assert [words[2] for words in lines if words[:1] == ["rank"]] == ["99", "99"]
    assert ["2", "saves"] in [words[:2] for words in lines]
    megabytes = sum(
        float(words[-2]) for words in lines if words[:1] == ["gradients"] and "all_reduce" in words
    )
    gradients = 4 * (65 * 4096 + 4097) / 1e6
    assert 99 * gradients < megabytes < 130 * gradients  # autotuning sends probes too
    for name in "run.png", "step.png":
        assert (page.folder / name).read_bytes().startswith(b"\x89PNG")


def test_the_marked_blocks_are_in_the_trace(tmp_path, monkeypatch):
    (fragment,) = (b for b in blocks("tracing.md") if b.language == "python" and not b.file_name)
    monkeypatch.chdir(tmp_path)
    trace.start(tmp_path, 0, 1)
    try:
        exec(fragment.text, {**globals(), "model": new_model(), "comm": SimpleNamespace(rank=0)})
    finally:
        trace.stop()
    names = [span.name for span in read.ranks(tmp_path)[0].spans]
    assert names == ["data", "checkpoint", "evaluation"]
