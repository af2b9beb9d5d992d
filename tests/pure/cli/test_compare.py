"""`mpitrain compare`: pictures that are told, times against closed forms, what it refuses."""

import json
import shlex
import sys
from math import log, nan
from types import ModuleType, SimpleNamespace

import pytest

pytest.importorskip("torch")

import numpy as np  # noqa: E402
import torch  # noqa: E402
from patience import until  # noqa: E402

from mpitrain.cli import main  # noqa: E402
from mpitrain.cli.common import method_spec, optimizers  # noqa: E402
from mpitrain.cli.compare import main as command  # noqa: E402
from mpitrain.cli.compare import methods, plots, pool, step_time  # noqa: E402
from mpitrain.cli.compare.tasks import Digits  # noqa: E402
from mpitrain.cli.compare.train import TrainingResult, train_rank, train_ranks  # noqa: E402
from mpitrain.cli.perfmodel import constants  # noqa: E402
from mpitrain.cli.perfmodel.profiles import Layer, Profile  # noqa: E402
from mpitrain.comm import threaded  # noqa: E402
from mpitrain.errors import UsageError  # noqa: E402
from mpitrain.synchronizers.asp import ASP  # noqa: E402


@pytest.fixture(autouse=True)
def pictures(monkeypatch):
    """Stand in for scikit-learn: ten patterns, each 60 times, with noise."""
    draw = np.random.default_rng(0)
    patterns = draw.integers(0, 17, (10, 8, 8))
    digits = np.arange(600) % 10
    images = np.clip(patterns[digits] + draw.normal(0, 2, (600, 8, 8)), 0, 16)
    module = ModuleType("sklearn.datasets")
    module.load_digits = lambda: SimpleNamespace(images=images, target=digits)
    monkeypatch.setitem(sys.modules, "sklearn.datasets", module)


@pytest.mark.long
def test_digits_are_learnt_and_classified():
    task = Digits(8, 2)
    assert task.evaluate(task.model(0))[1] < 0.5
    run = train_ranks(task, {}, 2, 60, 0, task.rate)
    assert run.accuracy > 0.95 and run.final_loss < 0.3 and len(run.losses) == 60


@pytest.mark.long
@pytest.mark.parametrize("synchronizer", ["bsp", ASP(age=2)], ids=repr)
def test_a_slow_rank_makes_fewer_steps_only_where_nobody_waits_for_it(monkeypatch, synchronizer):
    calls = [0, 0, 0]

    def sleep(seconds):  # of the last rank: the others make a step a second, until they have ended
        assert seconds == 7
        if synchronizer != "bsp" and calls[2] > 1:  # before the first step nobody goes on alone
            until(lambda: sum(calls[:2]) >= min(2 * 7 * calls[2], 3 * 20 - calls[2]))

    monkeypatch.setattr(
        sys.modules[train_ranks.__module__],
        "time",
        SimpleNamespace(perf_counter=lambda: calls[2], sleep=sleep),
    )

    class Counted(Digits):
        def loss(self, model, seed, step, rank):
            calls[rank] += 1
            return super().loss(model, seed, step, rank)

    task = Counted(8, 3)
    run = train_ranks(task, {"synchronizer": synchronizer}, 3, 20, 0, task.rate, slow=8)
    assert len(run.losses) == len(run.sent) == 20
    assert calls == [20, 20, 20] if synchronizer == "bsp" else calls[2] < 15


def test_the_time_of_a_step_is_that_of_its_closed_form():
    one = Profile("one", "", (Layer("one", 1 << 22, 0.01, 0.02),))
    methods = {
        name: method_spec.options(name) for name in ("dense", "local_sgd(every=8)", "threshold")
    }
    found = step_time.predict(["800 Mbit/s, 1 ns"], one, methods, 4, 1)["800 Mbit/s, 1 ns"]
    wire = 1.5 * (1 << 22) * 1e-8
    meeting = (1 << 22) / constants.SYNCHRONIZERS["local_sgd"].speed / 1e9
    assert found == pytest.approx(
        [0.03 + wire, 0.03 + (wire + meeting) / 8, float("nan")], rel=1e-2, nan_ok=True
    )


def test_the_model_that_is_trained_is_timed():
    task = Digits(8, 1)
    found = step_time.get_profile("", task)
    assert found.nbytes == sum(4 * p.numel() for p in task.model(0).parameters())
    assert found.forward > 0 < found.backward


@pytest.mark.long
def test_one_command_tries_several_numbers_of_ranks(tmp_path, capsys):
    pytest.importorskip("matplotlib")
    words = [
        *shlex.split("compare --task digits --methods dense,int8 -n 1..4 --steps 2"),
        *shlex.split("--seeds 1 --links"),
        "1 Gbit/s, 50 us",
        "--plot",
        str(tmp_path / "a.svg"),
    ]
    assert main(words) == 0
    said = capsys.readouterr().out
    for title in (
        "cross entropy, difference from the first",
        "accuracy",
        "MB sent per rank",
        "seconds, 1 Gbit/s, 50 us",
    ):
        lines = said[said.index("\n" + title) :].splitlines()[1:4]
        assert [line.split()[0] for line in lines[1:]] == ["dense", "int8"]
        assert lines[0].removeprefix(title).split() == ["1", "2", "4"]
    for line in "dense", "one rank alone":
        assert f"{line}, at the end" in (tmp_path / "a.svg").read_text()


def test_the_worth_is_measured_against_dense_runs_that_are_tuned_too(monkeypatch, capsys):
    worth = {"int8": 5.0, "local_sgd": 1.5, "top_k": 0.5}

    def train(spec):
        ranks = worth.get(spec["method"], spec["ranks"])
        return TrainingResult([1.0], [8.0], 3 - log(ranks) + abs(log(spec["rate"] / 0.03)), 8.0)

    monkeypatch.setattr(command, "train", train)
    words = ["compare", "--task=digits", "--steps=1", "--tune", "--ranks=6"]
    assert main([*words, "--methods", ",".join(worth)]) == 0
    rows = [line.split()[-2] for line in capsys.readouterr().out.splitlines()[1:5]]
    assert rows == ["worth", "5.0", "1.5", "<1"]


@pytest.mark.parametrize(
    "method", ["dense", "int8", "dgc", "one_bit", "local_sgd(every=4)", "gossip"]
)
@pytest.mark.long
def test_what_is_done_for_speed_changes_no_bit(method):
    task, options = Digits(8, 3), method_spec.options(method)
    run = train_ranks(task, options, 3, 12, 5, task.rate)
    models = [task.model(5) for _ in range(3)]
    plain = threaded.run(
        3, lambda comm: train_rank(comm, models[comm.rank], task, options, 12, 5, task.rate)
    )
    assert run.losses == [sum(step) / 3 for step in zip(*(each[0] for each in plain), strict=True)]
    assert (run.final_loss, run.accuracy) == task.evaluate(models[0])
    assert run.sent == plain[0][1]


@pytest.mark.long
def test_several_processes_train_what_one_does(monkeypatch, tmp_path, capsys):
    words = [
        *shlex.split("compare --methods dense,int8 -n 2 --steps 3 --seeds 1 --width 16"),
        *shlex.split("--context 16 --runs"),
    ]
    assert main([*words, str(tmp_path / "one")]) == 0
    monkeypatch.setattr(pool, "MIN_WORK", 0)
    monkeypatch.setattr(pool.launch, "cores", lambda: 2)
    assert main([*words, str(tmp_path / "two")]) == 0
    one, two = (sorted((tmp_path / name).read_text().splitlines()) for name in ("one", "two"))
    assert one == two and len(one) == 3  # with one rank alone


def test_an_interrupt_keeps_what_was_trained(monkeypatch, tmp_path, capsys):
    made = []

    def train(run):
        if len(made) == 2:
            raise KeyboardInterrupt
        made.append(train_ranks(Digits(8, 2), {}, 2, run["steps"], run["seed"], 0.01))
        return made[-1]

    monkeypatch.setattr(command, "train", train)
    words = [
        *shlex.split("compare --task digits --methods dense -n 2 --steps 2 --runs"),
        str(tmp_path / "runs"),
    ]
    assert main(words) == 130
    assert "the same command resumes" in capsys.readouterr().err
    assert len((tmp_path / "runs").read_text().splitlines()) == 2


@pytest.mark.parametrize("rest", ["dense", "local_sgd(every=1)"])
def test_a_named_optimizer_trains_as_in_plain_torch(rest):
    spec = {"method": f"sgd(momentum=0.5)+{rest}", "task": "digits", "ranks": 3, "steps": 4}
    run = command.train(spec | {"seed": 0, "batch": 8, "width": 8, "context": 1, "rate": 0.3})
    task = Digits(8, 3, width=8)
    model = task.model(0)
    optimizer = torch.optim.SGD(model.parameters(), momentum=0.5)
    for step in range(4):
        optimizer.param_groups[0]["lr"] = 0.3 * (1.05 - step / 4)
        optimizer.zero_grad()
        (sum(task.loss(model, 0, step, rank) for rank in range(3)) / 3).backward()
        optimizer.step()
    assert run.final_loss == pytest.approx(task.evaluate(model)[0], rel=1e-5)


def test_a_method_gets_the_optimizer_that_it_needs_unless_it_names_one(monkeypatch):
    monkeypatch.setitem(
        optimizers.TABLE, "other", optimizers.OptimizerSpec(torch.optim.SGD, 1.0, ("int4",))
    )
    assert methods.split_optimizer("gossip+int4") == ("other", "gossip+int4")
    assert methods.split_optimizer("int4+sgd") == ("sgd", "int4")
    assert "other" in methods.default_methods() and "adamw" not in methods.default_methods()


def test_the_option_optimizer_applies_to_methods_without_their_own():
    words = ["--methods=dense,int8,adamw,lamb+int8,majority_vote", "--optimizer=sgd(momentum=0.5)"]
    args = command.parse(words)
    specs = [command.run_spec(args, 4, name, 1, 0)["method"] for name in args.methods]
    assert specs[:2] == ["dense+sgd(momentum=0.5)", "int8+sgd(momentum=0.5)"]
    assert specs[2:] == ["adamw", "lamb+int8", "majority_vote"]
    assert args.methods["int8"].usual_rate == optimizers.TABLE["sgd"].rate
    with pytest.raises(UsageError, match="--optimizer='int8': give one of adamw"):
        command.parse(["--optimizer=int8"])


@pytest.mark.parametrize("optimizer, suffix", [("lamb", ""), ("adamw(eps=0.1)", "+adamw(eps=0.1)")])
def test_one_bit_adam_takes_only_adamw_from_the_default_optimizer(optimizer, suffix):
    args = command.parse(["--optimizer", optimizer])
    assert command.run_spec(args, 4, "one_bit_adam", 1, 0)["method"] == f"one_bit_adam{suffix}"


def test_a_row_that_counts_momentum_twice_gets_a_note(capsys):
    words = ["compare", "--task=digits", "--steps=1", "--seeds=1", "--ranks=2"]
    assert main([*words, "--methods=dgc,sgd+dgc"]) == 0
    notes = [line for line in capsys.readouterr().out.splitlines() if "counts twice" in line]
    assert len(notes) == 1 and notes[0].startswith("# dgc: ")


def test_a_row_that_never_leaves_its_warm_up_gets_a_note(capsys):
    words = ["compare", "--task=digits", "--steps=2", "--seeds=1", "--ranks=2"]
    assert main([*words, "--methods=one_bit_adam(start=2),one_bit_adam(start=1)"]) == 0
    notes = [line for line in capsys.readouterr().out.splitlines() if "warm-up" in line]
    assert len(notes) == 1 and notes[0].startswith("# one_bit_adam(start=2): ")


def test_other_commands_refuse_an_optimizer():
    with pytest.raises(UsageError, match="sgd is an optimizer, which only mpitrain compare takes"):
        method_spec.options("sgd+int8")


@pytest.mark.long
def test_tuning_finds_each_best_rate_with_the_first_seed(monkeypatch, tmp_path, capsys):
    best = {"dense": 0.012, "int8": 0.108, "int4": 0.00133, "top_k": 100, "sgd+int8": 0.036}
    best["adamw(lr=0.05)"] = 0.012

    def train(spec):  # diverges far above the best rate
        distance = log(spec["rate"] / best[spec["method"]])
        return TrainingResult(
            [1.0] * spec["steps"], [8.0], 1 + abs(distance) if distance < 1 else nan, 8.0
        )

    monkeypatch.setattr(command, "train", train)
    words = ["compare", "--task=digits", "--rate=0.004", "--steps=4", "--tune", "--ranks=2..4"]
    words += ["--methods", ",".join(best), "--runs", str(tmp_path / "runs"), "--as-good"]
    assert main([*words, "--links", "1 Gbit/s, 50 us", "--profile", "resnet50"]) == 0
    rows = [line.split() for line in capsys.readouterr().out.splitlines()[2:8]]
    assert [row[-1] for row in rows] == ["0.012", "0.108", "0.00133", "0.972*", "0.036", "0.05"]
    specs = [json.loads(line)[0] for line in (tmp_path / "runs").read_text().splitlines()]
    dense = [(s["seed"], s["rate"]) for s in specs if (s["method"], s["ranks"]) == ("dense", 4)]
    assert dense == [(0, 0.004), (0, 0.012), (0, 0.036), (1, 0.012), (2, 0.012)]
    assert {s["rate"] for s in specs if s["method"] == "top_k" and s["steps"] > 4} == {0.972}


@pytest.mark.long
def test_many_methods_are_drawn_as_a_table(tmp_path):
    pytest.importorskip("matplotlib")
    methods = ",".join(f"local_sgd(every={2 + number})" for number in range(plots.COLORS))
    assert (
        main(
            [
                *shlex.split("compare --task digits --methods"),
                f"dense,{methods}",
                *shlex.split("-n 1..2 --steps 1 --seeds 1 --plot"),
                str(tmp_path / "a.svg"),
            ]
        )
        == 0
    )
    assert "Blue: better than dense" in (tmp_path / "a.svg").read_text()
    assert "one rank alone" in (tmp_path / "a.svg").read_text()


def test_names_beside_lines_do_not_overlap():
    found = plots.spread([0.0, 0.01, 0.5, 0.99, 1.0, 1.0])
    gaps = [after - before for before, after in zip(found, found[1:], strict=False)]
    assert min(gaps) > plots.LABEL_GAP - 1e-9 and found[-1] <= 1.0


@pytest.mark.parametrize(
    "words, said",
    [
        (["--task", "digit"], "digits"),
        (["-n", "0"], "--ranks"),
        (["-n", "32..2"], "32..2"),
        (["--links", "fast"], "as '10 Gbit/s, 50 us'"),
        (["--profile", "resnet50"], "--links"),
        (["--as-good"], "--links"),
        (["--slow", "0.5"], "--slow=0.5"),
        (["--steps", "0"], "at least one"),
        (["--methods", "int9"], "int8"),
        (["--methods", "adam+int8"], "adamw"),
        (["--methods", "sgd+adamw"], "two optimizers"),
        (["--methods", "sgd(0.1)"], "name the options"),
        (["--methods", "sgd(lr=0)"], "above 0"),
        (["--methods", "sgd(beta=0.9)"], "'beta'"),
        (["--methods", "sgd(momentum=0.9)+dgc"], "count twice"),
        (["--context", "0"], "--context=0"),
        (["--rate", "-1"], "--rate=-1"),
        (["--slow", "1000"], "below 1000"),
        (["--methods", "dense", "--seconds", "a=1", "-n", "2..4"], "one number of ranks"),
    ],
)
def test_mistakes_are_said_in_a_line(words, said, capsys):
    assert main(["compare", *words]) == 2
    error = capsys.readouterr().err
    assert said in error and error.count("\n") == 1


def test_without_scikit_learn_it_says_what_to_install(monkeypatch, capsys):
    monkeypatch.setitem(sys.modules, "sklearn.datasets", None)
    assert main(["compare", "--task", "digits"]) == 2
    assert "pip install scikit-learn" in capsys.readouterr().err


@pytest.fixture(autouse=True)
def threads():
    """Leave as many threads as there were: the command takes one."""
    count = torch.get_num_threads()
    yield
    torch.set_num_threads(count)


def test_a_row_in_which_no_round_ends_gets_a_note(capsys):
    words = ["compare", "--task=digits", "--steps=2", "--seeds=1", "--ranks=2"]
    assert main([*words, "--methods=diloco,diloco(every=2)"]) == 0
    notes = [line for line in capsys.readouterr().out.splitlines() if "no round" in line]
    assert len(notes) == 1 and notes[0].startswith("# diloco: ")


def test_the_help_breaks_no_name_of_a_method(capsys):
    with pytest.raises(SystemExit):
        main(["compare", "-h"])
    words = capsys.readouterr().out.replace(")\n", "\n").replace(",", " ").split()
    assert set(methods.default_methods()) <= set(words)
