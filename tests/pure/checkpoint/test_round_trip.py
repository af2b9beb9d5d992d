"""`load` returns what `save` got: types, modules' load logic, and the classes of owners."""

import enum
import sys
from collections import OrderedDict, defaultdict, deque, namedtuple

import h5py
import numpy
import pytest
import torch
from checkpoint_runs import bits
from torch.optim import lr_scheduler
from torch.optim.swa_utils import AveragedModel

import mpitrain as mt
from mpitrain.checkpoint import Checkpoints
from mpitrain.checkpoint.contents import names
from mpitrain.checkpoint.format.tree import decode
from mpitrain.errors import Mismatch, UsageError

Best = namedtuple("Best", "score step")
Phase = enum.Enum("Phase", "WARM COLD")
Split = enum.Enum("Split", {"TRAIN": "train"}, type=str)


class Config(dict):
    def __init__(self, rate):
        super().__init__(rate=rate)
        self.__dict__ = self


class History(list):
    pass


class Box:
    def __init__(self, value=None):
        self.value = value

    def state_dict(self):
        return {"value": self.value}

    def load_state_dict(self, state):
        self.value = state["value"]


def round_trip(path, saved, fresh):
    Checkpoints(path).save(1, state={"x": saved})
    Checkpoints(path).load(state={"x": fresh})
    return fresh


def test_values_keep_their_types(tmp_path):
    values = [Config(0.1), History([1]), Best(0.5, deque([1], 3)), Phase.COLD, {Split.TRAIN: 1}]
    values += [defaultdict(list, a=[1]), OrderedDict(b=1, a=2), bytearray(b"x"), torch.Size([2])]
    values += [numpy.float32(0.1), numpy.float64("inf"), {numpy.int8(1): numpy.True_}]
    values += [torch.ones(2).max(0), torch.nn.Parameter(torch.ones(1)), torch.__version__]
    values[1].unit = "s"
    loaded = round_trip(tmp_path, Box(values), Box()).value
    assert [(type(x), repr(x)) for x in loaded] == [(type(x), repr(x)) for x in values]
    assert (loaded[0].rate, loaded[1].unit) == (0.1, "s")
    with h5py.File(tmp_path / "step-00000001.h5") as file:
        assert file.attrs["min_reader"] == 4


@pytest.mark.parametrize("shape", [list, tuple, deque, lambda x: [{"loss": each} for each in x]])
def test_numpy_scalars_take_little_more_space_than_floats(tmp_path, shape):
    values, sizes = numpy.random.default_rng(0).random(3000, "float32"), []
    for name, items in {"python": values.tolist(), "numpy": list(values)}.items():
        assert repr(round_trip(tmp_path / name, Box(shape(items)), Box()).value) == repr(
            shape(items)
        )
        sizes.append((tmp_path / name / "step-00000001.h5").stat().st_size)
    tags = 0 if isinstance(shape, type) else len('{"$f4":}') * len(values)
    assert sizes[1] < sizes[0] + tags + 8192  # a document more, and alignment


def test_a_dict_takes_any_dict_and_refuses_the_rest(tmp_path):
    module, listing = torch.nn.Linear(2, 2), Box()
    assert round_trip(tmp_path, module, {})["weight"].equal(module.weight)
    assert round_trip(tmp_path, module, defaultdict(list)).keys() == {"weight", "bias"}
    listing.state_dict = lambda: [1]
    with pytest.raises(Mismatch, match="a list cannot be loaded into a dict.*nothing was modified"):
        round_trip(tmp_path, listing, {})


def test_a_dict_keeps_its_aliases_and_gets_the_saved_types(tmp_path):
    recent, scale = deque(), torch.nn.Parameter(torch.zeros(1))
    saved = {"recent": deque([1], 2), "scale": torch.nn.Parameter(torch.ones(1)), "c": Config(1)}
    loaded = round_trip(tmp_path, saved, {"recent": recent, "scale": scale, "c": {}})
    assert (list(recent), scale.item(), loaded["c"].rate) == ([1], 1, 1)


def test_a_factory_of_the_program_comes_from_the_value_that_is_replaced(tmp_path):
    saved, fresh = (Box(defaultdict(lambda: defaultdict(lambda: 7))) for _ in range(2))
    saved.value["a"]["b"] = 1
    loaded = round_trip(tmp_path, saved, fresh).value
    assert (loaded["a"]["b"], loaded["a"]["new"], loaded["new"]["new"]) == (1, 7, 7)
    with pytest.raises(KeyError, match="cannot hold its factory"):
        round_trip(tmp_path, saved, Box()).value["new"]


def test_a_class_that_cannot_be_restored_is_reported(tmp_path, caplog):
    document = {"$typed": {"base": "list", "class": "tabnanny.History", "value": [1]}}
    assert decode(document, None) == [1] and "tabnanny" not in sys.modules
    assert "tabnanny.History is not defined" in caplog.text
    history = History([1])
    history.format = repr
    with pytest.warns(UserWarning, match="will load without its class"):
        assert round_trip(tmp_path, Box(history), Box()).value == [1]


class Old(torch.nn.Module):
    _version = 3

    def __init__(self, name="percent", count=4):
        super().__init__()
        self.register_buffer(name, torch.full((count,), 50.0))


class New(Old):
    _version = 4

    def __init__(self):
        super().__init__("share", 0)
        self.register_load_state_dict_post_hook(lambda module, _: module.refresh())

    def refresh(self):
        self.total = self.share.sum().item()

    def _load_from_state_dict(self, state, prefix, metadata, *rest):
        if metadata["version"] == 3:
            state[prefix + "share"] = state.pop(prefix + "percent") / 100
        self.share.resize_(state[prefix + "share"].shape)
        super()._load_from_state_dict(state, prefix, metadata, *rest)


def compiled(module):
    return torch.nn.ModuleDict({"_orig_mod": module})


@pytest.mark.parametrize("parts", [lambda x: {"model": x}, lambda x: {"state": {"x": x}}])
@pytest.mark.parametrize("before, after", [(compiled, lambda x: x), (lambda x: x, compiled)])
def test_modules_migrate_and_resize_their_state(tmp_path, parts, before, after, caplog):
    first, second, new = torch.nn.Linear(2, 2), torch.nn.Linear(2, 2), New()
    Checkpoints(tmp_path).save(1, **parts(torch.nn.Sequential(first, before(Old()))))
    Checkpoints(tmp_path).load(**parts(torch.nn.Sequential(second, after(new))))
    assert new.total == 2 and torch.equal(first.weight, second.weight)
    assert not caplog.text


def pretrained(loader):
    """Return a model whose load logic is meant for other weights than its own."""
    model = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.Linear(2, 2))
    load = model.load_state_dict
    overrides = {
        "drops": lambda state: load({"0.weight": state["0.weight"]}, strict=False),
        "renames": lambda state: load({f"0.{k}": x for k, x in state.items()}, strict=False),
        "forwards": lambda state: model[0].load_state_dict(state),
    }
    if loader in overrides:
        model.load_state_dict = overrides[loader]
    elif loader == "scales":
        model.register_load_state_dict_pre_hook(lambda _, state, *rest: state["1.bias"].mul_(2))
    else:
        model[1].register_load_state_dict_post_hook(lambda head, _: head.reset_parameters())
    return model


@pytest.mark.parametrize("loader", ["drops", "renames", "forwards", "scales", "resets"])
def test_a_loader_for_pretrained_weights_does_not_change_a_checkpoint(tmp_path, caplog, loader):
    saved, model, average = (pretrained(loader) for _ in range(3))
    Checkpoints(tmp_path).save(1, model=saved, state={"x": saved})
    Checkpoints(tmp_path).load(model=model)
    assert bits(model.state_dict()) == bits(saved.state_dict())
    if loader != "forwards":  # which raises in `state`
        Checkpoints(tmp_path).load(state={"x": average})
        assert bits(average.state_dict()) == bits(saved.state_dict())
        assert caplog.text.count("the saved values were put back") == 2


def test_a_migration_without_a_version_is_kept_and_reported(tmp_path, caplog):
    Checkpoints(tmp_path).save(1, model=Old())
    (new := New())._version = 3
    Checkpoints(tmp_path).load(model=new)
    assert new.total == 2 and "'percent' (entries in all: 1), and its result is kept" in caplog.text


@pytest.mark.parametrize("factor", [1, 2])
def test_a_loader_that_sets_a_buffer_keeps_its_result(tmp_path, caplog, factor):
    def migrate(module, _):
        module.weight.data *= factor
        module.version.fill_(2)

    old, new = torch.nn.Linear(2, 2), torch.nn.Linear(2, 2)
    for version, module in enumerate([old, new], 1):
        module.register_buffer("version", torch.tensor(version))
        module.register_buffer("graph", torch.eye(2).to_sparse(), persistent=False)
    new.register_load_state_dict_post_hook(migrate)
    assert round_trip(tmp_path, old, new).version == 2 and new.weight.equal(factor * old.weight)
    assert "its result is kept" in caplog.text


def test_a_quantization_aware_module_loads_in_silence(tmp_path, caplog):
    saved, fresh = (torch.ao.quantization.default_per_channel_weight_fake_quant() for _ in range(2))
    Checkpoints(tmp_path).save(0, model=saved)
    saved(torch.randn(3, 4))  # resizes its buffers
    Checkpoints(tmp_path).save(1, model=saved)
    Checkpoints(tmp_path).load(model=fresh)
    assert bits(fresh.state_dict()) == bits(saved.state_dict()) and not caplog.text


def test_an_averaged_model_keeps_its_count(tmp_path):
    saved, fresh = (AveragedModel(torch.nn.Linear(2, 2)) for _ in range(2))
    saved.update_parameters(fresh.module)
    Checkpoints(tmp_path).save(1, model=saved)
    Checkpoints(tmp_path).load(model=fresh)
    assert bits(fresh.state_dict()) == bits(saved.state_dict())


def test_a_misfit_says_what_was_modified(tmp_path):
    checkpoints, model = Checkpoints(tmp_path), Old()
    checkpoints.save(1, model=model, state={"x": Old()})
    model.percent.zero_()
    with pytest.raises(Mismatch, match=r"state\['x'\]: 'percent' is \(4,\).*nothing was modified"):
        checkpoints.load(model=model, state={"x": Old(count=5)})
    assert not model.percent.any()
    with pytest.raises(Mismatch, match=r"KeyError.*modified: model, possibly state\['x'\]"):
        checkpoints.load(model=model, state={"x": Box()})
    model = Old("other")
    model.register_load_state_dict_pre_hook(lambda *_: None)
    with pytest.raises(Mismatch, match="the model has 'other'.*modified: possibly model"):
        checkpoints.load(model=model)


def test_optimizers_and_schedulers_take_only_the_state_of_their_class(tmp_path):
    checkpoints, model = Checkpoints(tmp_path), torch.nn.Linear(2, 2)
    lamb, lion = mt.LAMB(model.parameters(), lr=0.1), mt.Lion(model.parameters(), lr=0.1)
    kinds = lr_scheduler.LinearLR, lr_scheduler.ConstantLR
    linear, constant = (lr_scheduler.ChainedScheduler([kind(lamb)]) for kind in kinds)
    checkpoints.save(1, model, lamb, linear, state={"a": lamb, "b": linear})
    for parts in ({"optimizer": lion}, {"state": {"a": lion}}):
        with pytest.raises(Mismatch, match="was LAMB and is Lion"):
            checkpoints.load(model, **parts)
    for parts in ({"scheduler": constant}, {"state": {"b": constant}}):
        with pytest.raises(Mismatch, match="was .*LinearLR.* and is .*ConstantLR"):
            checkpoints.load(**parts)
    for owner, other in ((lion, lamb), (lamb, lion)):
        released = names.optimizer_state(owner, model) | {"class": "Optimizer"}
        names.check_optimizer(released, owner, model)
        with pytest.raises(Mismatch, match="the optimizer was not L"):
            names.check_optimizer(released, other, model)


def test_a_renamed_scheduler_loads(tmp_path, caplog):
    caplog.set_level("INFO", "mpitrain")
    optimizer = torch.optim.SGD(torch.nn.Linear(2, 2).parameters())
    renamed = type("Decay", (lr_scheduler.StepLR,), {})(optimizer, 1)
    assert round_trip(tmp_path, lr_scheduler.StepLR(optimizer, 7), renamed).step_size == 7
    assert "was StepLR and is Decay" in caplog.text


def test_a_class_is_found_only_through_its_module(tmp_path):
    namesake = enum.Enum("Phase", "WARM COLD")
    assert round_trip(tmp_path, Box(Phase.COLD), Box()).value is Phase.COLD is not namesake.COLD
    with pytest.raises(UsageError, match="class Local: define it at the top level"):
        round_trip(tmp_path, Box(enum.Enum("Local", "A").A), Box())
    with pytest.warns(UserWarning, match="cannot restore the class Local"):
        assert round_trip(tmp_path, Box(namedtuple("Local", "a")(1)), Box()).value.a == 1
