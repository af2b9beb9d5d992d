"""A model's functions stay the program's, and a load warns of what a save would refuse."""

from functools import partial
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.optim.swa_utils import AveragedModel
from torchdata.stateful_dataloader import StatefulDataLoader

import mpitrain as mt
from mpitrain.checkpoint import Checkpoints
from mpitrain.checkpoint.contents import callables
from mpitrain.cli import main


class Configured(nn.Linear):
    def __init__(self, options):
        super().__init__(2, 2)
        self.options = options

    def get_extra_state(self):
        return self.options

    def set_extra_state(self, options):
        self.options = options


class WithArguments(nn.Linear):
    """Like neuraloperator's models, it adds a key without a prefix, which a parent would refuse."""

    def state_dict(self, *args, **kwargs):
        state = super().state_dict(*args, **kwargs)
        state["arguments"] = {"activation": torch.tanh}
        return state

    def load_state_dict(self, state, strict=True):
        assert state.pop("arguments") == {"activation": torch.tanh}
        return super().load_state_dict(state, strict)


PLACES = {"model": lambda x: {"model": x}, "state": lambda x: {"state": {"ema": x}}}


@pytest.fixture
def checkpoints(tmp_path):
    callables._report.cache_clear()
    with Checkpoints(tmp_path, comm="self") as opened:
        yield opened


@pytest.mark.parametrize("parts", PLACES.values(), ids=PLACES)
def test_a_load_keeps_the_programs_functions_and_says_so_once(checkpoints, caplog, parts):
    def options(count, activation):
        others = (nn.Linear, [lambda: 0, partial(max, 0), nn.GELU()])
        return {"count": count, "activation": activation, "others": others}

    saved, loaded = Configured(options(7, torch.tanh)), Configured(own := options(0, torch.relu))
    checkpoints.save(1, **parts(saved))
    assert checkpoints.load(**parts(loaded)) == checkpoints.load(**parts(loaded)) == 1
    assert loaded.options == own | {"count": 7} and torch.equal(loaded.weight, saved.weight)
    assert saved.options["activation"] is torch.tanh
    (message,) = caplog.messages
    assert "_extra_state/activation (it was tanh and is relu)" in message
    assert "others" not in message


@pytest.mark.parametrize("wrap", [lambda x: x, nn.Sequential, AveragedModel])
@pytest.mark.parametrize("parts", PLACES.values(), ids=PLACES)
def test_a_model_with_its_arguments_resumes_within_an_epoch(checkpoints, parts, wrap):
    saved, loaded = (wrap(WithArguments(2, 2)) for _ in range(2))
    for model, step in (saved, 0), (loaded, 1):
        sampler = mt.Sampler(8, 2, comm="self")
        assert checkpoints.load(data=sampler, **parts(model)) == step
        for _ in sampler.epochs(1):
            for index, _ in sampler.batches(sampler):
                if index == 0:
                    checkpoints.save(1, data=sampler, **parts(model))
    torch.testing.assert_close([*loaded.parameters()], [*saved.parameters()], rtol=0, atol=0)


def test_a_copy_of_the_state_dict_is_saved_too(checkpoints):
    saved, loaded = ({"best": WithArguments(2, 2).state_dict()} for _ in range(2))
    checkpoints.save(1, extra=saved, state={"kept": saved})
    checkpoints.load(extra=loaded, state={"kept": (empty := {})})
    assert loaded["best"]["arguments"] == {"activation": torch.tanh}
    assert torch.equal(empty["best"]["weight"], saved["best"]["weight"])


def test_an_export_needs_no_unpickling(checkpoints, tmp_path):
    checkpoints.save(1, model=(model := WithArguments(2, 2)))
    assert not main(["ckpt", "export", str(tmp_path), "--torch", str(tmp_path / "model.pt")])
    assert torch.equal(torch.load(tmp_path / "model.pt", weights_only=True)["weight"], model.weight)


def sgd(model):
    return torch.optim.SGD(model.parameters())


REFUSED = {
    "model": lambda: {"model": Configured({"seen": {1}})},
    "sparse": lambda: {"model": Configured(torch.eye(2).to_sparse())},
    "trained module": lambda: {"model": Configured(nn.Linear(1, 1))},
    "optimizer": lambda: {"model": nn.Linear(1, 1), "optimizer": sgd(nn.Linear(1, 1))},
    "scheduler": lambda: {"scheduler": 0.1},
    "data": lambda: {"data": torch.utils.data.DataLoader([1])},
    "extra": lambda: {"extra": {"device": torch.device("cpu")}},
    "state": lambda: {"state": {"meter": {"reduce": max}}},
}


@pytest.mark.parametrize("make", REFUSED.values(), ids=REFUSED)
def test_the_first_load_warns_of_what_a_save_refuses(checkpoints, caplog, make):
    parts = make()
    assert checkpoints.load(**parts) == 0
    (message,) = caplog.messages
    with pytest.raises(mt.errors.UsageError) as refused:
        checkpoints.save(1, **parts)
    assert message.removeprefix("save() will refuse these objects: ") in str(refused.value)


def test_a_program_that_only_loads_is_not_warned_of_a_save(checkpoints, caplog):
    checkpoints.save(1, extra={"loss": 1})
    assert checkpoints.load(extra={"device": torch.device("cpu")}) == 1
    assert not caplog.messages


def test_that_check_starts_no_loader_and_passes_what_has_no_state_yet(checkpoints, caplog):
    model, late, loader = nn.LazyLinear(2), Configured(None), StatefulDataLoader(range(4))
    holder = SimpleNamespace(state_dict=loader.state_dict, load_state_dict=None)
    del late.options
    before = torch.get_rng_state()
    checkpoints.load(model, sgd(model), data=loader, state={"late": late, "holder": holder})
    assert not caplog.messages and torch.equal(torch.get_rng_state(), before)


def test_loading_only_a_model_needs_no_writable_directory(tmp_path, caplog, monkeypatch):
    def refuse(*_):
        raise PermissionError(13, "Permission denied")

    model = nn.Linear(1, 1)
    mt.Checkpoints(tmp_path / "saved").save(1, model, sgd(model))
    (tmp_path / "empty").mkdir()
    monkeypatch.setattr("mpitrain.checkpoint.storage.directory.Directory.prepare", refuse)
    assert mt.Checkpoints(tmp_path / "saved").load(model) == 1 and not caplog.text
    mt.Checkpoints(tmp_path / "empty").load(model, sgd(model))
    assert "only load() will work" in caplog.text
