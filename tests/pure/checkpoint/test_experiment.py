"""A start is refused, warned or continued according to how its record differs."""

import json
import pickle
import sys
import warnings
from argparse import Namespace
from collections import Counter
from dataclasses import make_dataclass
from functools import partial
from pathlib import Path

import numpy
import pytest
import torch
from torch.optim.lr_scheduler import MultiStepLR, SequentialLR, StepLR
from torch.utils.data import (
    ConcatDataset,
    Subset,
    SubsetRandomSampler,
    TensorDataset,
    WeightedRandomSampler,
)

import mpitrain as mt
from mpitrain.checkpoint.adapter_nan import find_nan
from mpitrain.checkpoint.experiment import Experiment, schedules_of
from mpitrain.checkpoint.finished_runs import is_restart, note_requeue, note_result
from mpitrain.checkpoint.settings import OnResume, Refused
from mpitrain.errors import Mismatch, UsageError

TRAINING, OTHER = (Refused.ALWAYS,), ()
RATE, DATA = (Refused.ALWAYS, OnResume.REAPPLIED), (Refused.ALWAYS, OnResume.MIXES)


def describe(value=None, kind=TRAINING, name=None, ranks=2, data=None, **policy):
    experiment = Experiment(name, torch.nn.Linear(1, 1), ranks)
    experiment.add({"x": value}, *kind, **policy)
    experiment.add_data("data", 8, [data])
    return experiment


def outcome(old, new, **options):
    """Return "refused: TEXT", "warned: TEXT" or ""."""
    options = {"finished": True, "automatic": True, "directory": "unused", **options}
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        try:
            new.judge(
                json.loads(json.dumps(getattr(old, "record", old))),
                path="run",
                remedy="move",
                **options,
            )
        except Mismatch as error:
            return f"refused: {error}"
    assert len(caught) <= 1
    return f"warned: {caught[0].message}" if caught else ""


def test_a_restart_refuses_another_split_of_the_data():
    old, new = (describe(data=torch.utils.data.Subset(range(9), [index])) for index in (1, 2))
    restart = {"finished": False, "restarted": True}
    assert "allow('different_data')" in outcome(old, new, **restart)
    assert not outcome(old, old, **restart)
    mt.allow("different_data")
    assert not outcome(old, new, **restart)


def test_a_second_fold_in_the_directory_of_the_first_is_refused(tmp_path):
    assert not outcome(describe(), describe(), directory=tmp_path)
    note_result(tmp_path / "sub" / "..")
    assert "allow('finished_run')" in outcome(describe(), describe(), directory=tmp_path)
    mt.allow("finished_run")
    assert not outcome(describe(), describe(), directory=tmp_path)


@pytest.mark.parametrize(
    "kind, expected",
    [
        (OTHER, ["warned", "", "", "", ""]),
        (TRAINING, ["refused", "", "", "warned", ""]),
        (DATA, ["refused", "refused", "", "warned", "warned"]),
        (RATE, ["refused", "", "", "warned", ""]),
    ],
)
def test_a_change_is_reported_only_where_it_does_harm(kind, expected):
    starts = [{}, {"finished": False}, {"finished": False, "automatic": False}]
    starts += [{"restarted": True}, {"restarted": True, "finished": False}]
    texts = [outcome(describe(1, kind), describe(2, kind), **start) for start in starts]
    assert [text.partition(":")[0] for text in texts] == expected
    assert all("x was 1 and is 2" in text and "move" in text for text in texts if text)


@pytest.mark.parametrize(
    "make",
    [
        lambda n: (numpy.float32(n), float("nan"), {1: {"a", "b"}}),
        lambda n: Namespace(data=Path(str(n))),
        lambda n: make_dataclass("Options", ["text"], slots=True)("${prompt}" * n),
        lambda n: mt.DiLoCo(every=n),
        lambda n: partial(torch.optim.SGD, lr=n),
        lambda n: [torch.relu, torch.nn.GELU][n - 1],
        lambda n: torch.full((2, 3), n).bfloat16().T,
        lambda n: dict.fromkeys(range(99), n),
    ],
)
def test_settings_are_compared_by_value(make):
    assert outcome(describe(make(1)), describe(make(1))) == ""
    text = outcome(describe(make(1)), describe(make(2)))
    assert text.startswith("refused") and len(text) < 1000


def test_an_unknown_value_is_logged_and_not_touched(caplog):
    def fail(*_):
        pytest.fail("the user's code has run")

    names = "getattribute", "getitem", "len", "iter", "repr", "eq"
    methods = {f"__{name}__": fail for name in names}
    graph, cycle = type("Graph", (), methods)(), []
    cycle.append(cycle)
    for value in graph, type("Lazy", (dict,), methods)(a=graph), lambda: 0, cycle:
        caplog.clear()
        with caplog.at_level("INFO", "mpitrain"):
            assert outcome(*(describe(value, data=Subset(graph, [0])) for _ in range(2))) == ""
        assert "cannot be compared" in caplog.text
    assert outcome(None, describe(name="a")) == ""


@pytest.mark.parametrize(
    "select",
    [
        lambda n: Subset(Subset([], torch.arange(4).roll(n)), range(2)),
        lambda n: ConcatDataset([Subset([], [f"key {n}"])]),
        lambda n: SubsetRandomSampler(numpy.random.permutation(9) + n),
        lambda n: WeightedRandomSampler([1, n], 2),
    ],
)
def test_other_indices_are_refused_unless_they_may_be_a_shard(select):
    saved = describe(data=select(1))
    assert outcome(saved, describe(data=select(1))) == ""
    assert outcome(saved, describe(data=select(2))).startswith("refused")
    assert outcome(saved, describe(data=select(2), ranks=3)) == ""


def test_the_name_is_json_and_compared_exactly():
    saved = describe(name={"a": 1, "b": (2,)})
    assert outcome(saved, describe(name={"b": [2], "a": 1})) == ""
    for other in None, {"a": True, "b": [2]}:
        assert outcome(saved, describe(name=other, ranks=3), finished=False).startswith("refused")
    for directory, expected in (".", "refused"), ("branch", ""):
        options = {"directory": directory, "finished": False, "automatic": False}
        assert outcome(saved, describe(), **options).partition(":")[0] == expected
    with pytest.raises(UsageError, match=r"experiment=\{1\}.*give a JSON value"):
        describe(name={1})


@pytest.mark.parametrize("name", ["experiment", "scheduler"])
def test_an_argument_of_the_program_may_share_a_name_with_ours(name):
    saved, found = (with_optimizer(partial(StepLR, step_size=3)) for _ in range(2))
    saved.add({name: "monday"})
    found.add({name: "tuesday"})
    assert outcome(saved, found, finished=False) == ""


def test_flags_are_compared_and_their_text_is_not_stored(monkeypatch):
    def start(line):
        monkeypatch.setattr(sys, "argv", line.split())
        return describe()

    saved = start("/a/train.py --lr 1 --key secret --fast")
    assert "secret" not in json.dumps(saved.record)
    assert outcome(saved, start("/b/train.py --fast --key=secret --lr=1")) == ""
    text = outcome(saved, start("train.py --lr -2 --key public model.depth=3"))
    assert text.startswith("warned") and "--lr on the command line was '1' and is '-2'" in text
    assert all(name in text for name in ("--key", "--fast", "model.depth"))
    assert "--key on the command line has changed" in text and "#" not in text
    assert outcome(saved, start("train.py --lr 1 --key other --steps 9"), finished=False) == ""


def test_of_a_programs_own_values_only_floats_are_refused():
    kind = (Refused.IF_FLOAT,)
    for old, new, expected in (0, 0.1, "refused"), (2, 4, "warned"), (0.5, None, "warned"):
        assert outcome(describe(old, kind), describe(new, kind)).startswith(expected)


@pytest.mark.parametrize(
    "hide",
    [
        lambda key: key,
        lambda key: {"service": [Namespace(token=key, retries=1)]},
        lambda key: {key: 1, "other": 2},
        lambda key: {key: torch.nn.Tanh()},
        lambda key: partial(print, Path(key), {key}),
    ],
)
def test_free_text_is_neither_recorded_nor_shown(hide, caplog):
    found = describe(hide("secret_two"), private=True)
    assert "secret" not in json.dumps(found.record)
    for private in False, True:  # 0.5.0 has recorded the text
        with caplog.at_level("INFO", "mpitrain"):
            text = outcome(describe(hide("secret_one"), private=private), found)
        assert text.startswith("refused") and "secret" not in text + caplog.text
        assert outcome(describe(hide("secret_two"), private=private), found) == ""


class Table:
    def __init__(self, x):
        self.x, self.order = x.numpy(), torch.randperm(len(x))


@pytest.mark.parametrize(
    "hold",
    [
        lambda x: x,
        lambda x: Subset(ConcatDataset([TensorDataset(x[:, 0], x)]), [0]),
        lambda x: [{"x": row, "y": row.tolist(), "path": str(id(row))} for row in x],
        Table,
    ],
)
def test_data_in_memory_is_compared_up_to_rounding(hold):
    x = torch.randn(200, 8, generator=torch.Generator().manual_seed(0))
    saved, other = describe(data=hold(x)), x.clone()
    assert outcome(saved, describe(data=hold(x * 3 / 7 / 3 * 7))) == ""
    other[117, 5] += 1
    text = outcome(saved, describe(data=hold(other)), finished=False)
    assert text.startswith("refused") and "the content of data" in text


def test_a_finished_run_refuses_other_layers():
    def start(*layers):
        return Experiment(None, torch.nn.Sequential(torch.nn.Linear(1, 1), *layers), 2)

    saved = start(torch.nn.ReLU(), torch.nn.Dropout(0.1))
    assert outcome(saved, start(torch.nn.ReLU(True), torch.nn.Dropout(0.1))) == ""
    assert outcome(saved, start(torch.nn.ReLU(), torch.nn.Dropout(0.3))).startswith("refused")
    assert outcome(saved, start(torch.nn.GELU(), torch.nn.Dropout(0.1))).startswith("refused")


def test_only_nan_in_what_is_trained_is_a_divergence():
    model = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.BatchNorm1d(2))
    optimizer = torch.optim.SGD(model.parameters())
    model[0].weight.data[0] = torch.tensor([torch.inf, -torch.inf])
    model[0].bias.requires_grad_(False).fill_(torch.nan)
    model[1].running_mean.fill_(torch.nan)
    assert find_nan(model, [optimizer]) == ""
    optimizer.state[model[1].bias]["history"] = [torch.tensor([0, torch.nan])]
    assert find_nan(model, [optimizer]) == "the optimizer's state"
    model[1].weight.data[1] = torch.nan
    assert find_nan(model) == "parameter '1.weight'"


def with_optimizer(schedule=None, lr=0.1, name=None, ranks=2):
    model = torch.nn.Linear(1, 1)
    optimizer, experiment = torch.optim.SGD(model.parameters(), lr), Experiment(name, model, ranks)
    experiment.add_optimizers([optimizer])
    experiment.add_schedulers([schedule(optimizer)] if schedule else [])
    return experiment


def test_a_finished_run_refuses_an_edited_rate_except_at_its_restart(tmp_path):
    saved, edited = with_optimizer(), with_optimizer(lr=0.2)
    assert outcome(saved, edited, directory=tmp_path).startswith("refused")
    assert outcome(saved, with_optimizer(lr=0.2, ranks=4)).startswith("warned")
    note_result(tmp_path)
    note_requeue(writes=True)
    assert outcome(saved, edited, directory=tmp_path).startswith("warned")
    assert outcome(describe(1, OTHER), describe(2, OTHER), directory=tmp_path) == ""


@pytest.mark.parametrize(
    "schedule, phrase",
    [
        (lambda opt, n: MultiStepLR(opt, [n]), "(MultiStepLR).milestones was 3 and is 7"),
        (lambda opt, n: SequentialLR(opt, [StepLR(opt, 1), StepLR(opt, n)], [1]), "size was 3"),
    ],
)
def test_an_edited_schedule_is_named(schedule, phrase):
    saved, longer = (with_optimizer(partial(schedule, n=n)) for n in (3, 7))
    assert outcome(saved, saved) == outcome(saved, longer, finished=False) == ""
    assert phrase in outcome(saved, longer) and phrase in longer.find_edits(saved.record)[0]


def test_the_record_of_release_af840808_is_compared(monkeypatch):
    monkeypatch.setattr(sys, "argv", ["train.py"])
    path = Path(__file__).parents[1] / "released" / "experiment-af840808.json"
    saved = json.loads(path.read_text())
    assert outcome(saved, with_optimizer(partial(StepLR, step_size=3))) == ""
    text = outcome(saved, with_optimizer(partial(StepLR, step_size=4), 0.2))
    assert "lr was 0.1 and is 0.2; scheduler 0 (StepLR).step_size was 3 and is 4" in text


@pytest.mark.parametrize("number", range(4))
def test_the_policies_in_a_pickled_strategy_of_0_5_0_load(number):
    pickled = b"cmpitrain.checkpoint.experiment\nRefused\n(I%d\ntR." % number
    assert isinstance(pickle.loads(pickled), Refused)


@pytest.mark.parametrize("job", ["SLURM_JOB_ID", "TORCHELASTIC_RUN_ID", "MPITRAIN_JOB_ID"])
def test_only_a_restart_of_the_same_job_and_command_is_never_refused(job, monkeypatch, tmp_path):
    def start(job_id, count, command="train.py"):
        monkeypatch.setenv(job, job_id)
        monkeypatch.setenv(f"{job.split('_')[0]}_RESTART_COUNT", str(count))
        monkeypatch.setattr(sys, "argv", [command])
        return outcome(describe(1), describe(2), directory=tmp_path).partition(":")[0]

    monkeypatch.setenv("MPITRAIN_LAUNCH", "a")
    monkeypatch.setenv("MPITRAIN_RUN_DIR", str(tmp_path))
    start("7", 1)
    note_result(tmp_path)
    monkeypatch.setattr("mpitrain.checkpoint.finished_runs._results", Counter())  # a new process
    assert start("7", 1) == start("8", 2) == start("7", 2, "other.py") == "refused"
    assert start("7", 2) != "refused"


def test_a_requeue_does_not_claim_a_directory_of_several_runs(tmp_path):
    (stage := tmp_path / "stage").mkdir()
    for directory in stage, tmp_path, tmp_path:
        note_result(directory)
    note_requeue(writes=True)
    assert is_restart(stage) and not is_restart(tmp_path)


def test_describing_a_schedule_does_not_run_the_programs_own_state_dict():
    class Own(StepLR):
        def state_dict(self):
            pytest.fail("a check has run the program's code")

    optimizer = torch.optim.SGD([torch.ones(1)])
    chained = SequentialLR(optimizer, [StepLR(optimizer, 1), Own(optimizer, 1)], [3])
    assert schedules_of([Own(optimizer, 1), chained]) == {}
