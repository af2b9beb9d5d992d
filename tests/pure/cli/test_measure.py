"""`mpitrain simulate measure` times each layer of an unmodified program."""

import os
import sys
import types

import pytest

from mpitrain.cli import main
from mpitrain.cli.describe import measure
from mpitrain.cli.perfmodel import profiles

PROGRAM = """
import sys, torch, clockwork

class Cost(torch.autograd.Function):  # takes so long, on a clock of the test
    @staticmethod
    def forward(ctx, x, forward, backward):
        clockwork.now += forward
        ctx.backward_seconds = backward
        return x.clone()

    @staticmethod
    def backward(ctx, gradient):
        clockwork.now += ctx.backward_seconds
        return gradient, None, None

class Layer(torch.nn.Linear):
    def __init__(self, size, seconds):
        super().__init__(size, size, bias=False)
        self.seconds = seconds

    def forward(self, x):
        return Cost.apply(super().forward(x), *self.seconds)

model = torch.nn.Sequential(Layer(4, (1.0, 2.0)), torch.nn.ReLU(), Layer(4, (3.0, 5.0)))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for step in range(int(sys.argv[1])):
    with torch.no_grad():
        model(torch.ones(1, 4))   # a validation between steps is no part of one
    model(torch.ones(2, 4)).sum().backward()
    optimizer.step()
    optimizer.zero_grad()
clockwork.ended = True
raise SystemExit
"""


@pytest.fixture
def measured(tmp_path, monkeypatch):
    """Return a function that measures PROGRAM with these arguments; the file is mine.csv."""
    clockwork = types.SimpleNamespace(now=0.0)
    monkeypatch.setitem(sys.modules, "clockwork", clockwork)
    monkeypatch.setattr(measure, "clock", lambda parameter: clockwork.now)
    monkeypatch.setitem(sys.modules, "__main__", sys.modules["__main__"])  # a program stays it
    monkeypatch.setattr(sys, "argv", list(sys.argv))
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setenv("MPITRAIN_MEASURING", "")  # so that it is removed afterwards
    monkeypatch.delenv("MPITRAIN_MEASURING")
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").write_text(PROGRAM)
    return lambda *words: main(["simulate", "measure", *words])


def test_the_profile_has_each_layer_with_its_times(measured, capsys):
    assert measured("--steps", "4", "mine.csv", "train.py", "100") == 0
    assert not hasattr(sys.modules["clockwork"], "ended"), "it ran to its end"
    layers = profiles.read("mine.csv").layers
    assert [layer[:2] for layer in layers] == [("0.weight", 64), ("2.weight", 64)]
    assert [layer.forward for layer in layers] == [1.0, 3.0]
    assert [layer.backward for layer in layers] == [2.0, 5.0]
    assert main(capsys.readouterr().out.splitlines()[-1].split()[1:]) == 0


@pytest.mark.parametrize(
    "words, said",
    [
        (["mine.csv", "train.py", "2"], "'train.py' ended after 2 optimizer steps; at least 4 are"),
        (["train.py", "100"], "ends in .csv"),
        (["nowhere/mine.csv", "train.py", "9"], "nowhere"),
        (["mine.csv", "trian.py", "9"], "'trian.py': no such script"),
        (["mine.csv", "--steps", "4", "train.py", "9"], "put options before the file"),
    ],
)
def test_without_steps_or_a_file_it_says_what_is_missing(measured, capsys, words, said):
    assert measured(*words) == 2
    assert said in capsys.readouterr().err


@pytest.mark.parametrize("gpu", [False, True])
def test_a_profile_says_whether_a_gpu_computed(gpu, tmp_path):
    path = str(tmp_path / "mine.csv")
    measure.write(path, [profiles.Layer("one", 4, 1.0, 1.0)], "train.py", 1, gpu=gpu)
    assert profiles.read(path).on_gpu == gpu


def test_a_ddp_program_that_accumulates_runs_as_the_only_rank(measured, tmp_path, capsys):
    wrap = """torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(model)
optimizer ="""
    backward = "    model(torch.ones(2, 4)).sum().backward()\n"
    program = PROGRAM.replace("optimizer =", wrap).replace(backward, 3 * backward)
    (tmp_path / "train.py").write_text(program)
    before = dict(os.environ)
    try:
        assert measured("--steps", "2", "mine.csv", "train.py", "100") == 0
    finally:
        for name in os.environ.keys() - before.keys():
            del os.environ[name]
        sys.modules["torch"].distributed.destroy_process_group()
    profile = profiles.read("mine.csv")
    assert (profile.nbytes, profile.forward, profile.backward) == (128, 4.0 + 2 * 11.0, 7.0)
    assert "mpitrain advise --profile mine.csv --ddp" in capsys.readouterr().out


def test_a_measured_program_leaves_its_run_as_it_is(measured, tmp_path, monkeypatch):
    (run := tmp_path / "run").mkdir()
    monkeypatch.setenv("MPITRAIN_RUN_DIR", str(run))
    start = """
import mpitrain as mt
from mpitrain.comm.alone import Alone
mt.record("run", 1, loss=1.0)
mt.Ending(Alone(), signals=False).done()
"""
    (tmp_path / "train.py").write_text(start + PROGRAM)
    assert measured("mine.csv", "train.py", "100") == 0
    assert not list(run.iterdir())
