"""All comes back bit for bit, on any number of ranks; and the file is what `layout` says."""

import json
import os
import random
import re

import h5py
import numpy
import pytest
import torch
from checkpoint_ranks import together
from checkpoint_runs import (
    Run,
    bits,
    loaded,
    saved,
    small_blocks,  # noqa: F401
)

from mpitrain.checkpoint import Checkpoints, save

# -- what comes back -------------------------------------------------------------------------------


@pytest.mark.long
@pytest.mark.parametrize("before, after", [(1, 1), (1, 3), (2, 1), (2, 2), (3, 2), (4, 6), (6, 1)])
def test_a_run_comes_back_bit_for_bit_on_any_number_of_ranks(tmp_path, before, after):
    run = Run().train(5)
    run.extra = {"note": "ä", "losses": [1.5, float("inf")], "table": numpy.arange(6.0)}
    saved(tmp_path, run, 5, before)
    for other in loaded(tmp_path, after):
        assert other.step == 5
        assert other.digest() == run.digest()
        assert bits(other.extra) == bits(run.extra)


@pytest.mark.long
def test_the_file_does_not_depend_on_the_number_of_ranks_that_wrote_it(tmp_path):
    run = Run().train(2)
    paths = [saved(tmp_path / str(size), run, 7, size) for size in (1, 2, 5)]
    contents = []
    for path in paths:
        with h5py.File(path, "r") as file:
            found = {}
            file.visititems(
                lambda name, o, found=found: found.update(
                    {name: o[()].tobytes()} if isinstance(o, h5py.Dataset) else {}
                )
            )
        contents.append(
            {
                name: data
                for name, data in found.items()
                if name.startswith(("model", "optimizer", "scheduler", "data"))
            }
        )
    assert contents[0] == contents[1] == contents[2]
    assert len(contents[0]) == 9 + 6 * 3


def test_two_saves_of_one_state_are_the_same_bytes(tmp_path, monkeypatch):
    monkeypatch.setattr(
        "mpitrain.checkpoint.contents.state.provenance", lambda size: {"size": size}
    )
    run = Run().train(2)
    first, second = (saved(tmp_path / name, run, 7, 2) for name in "ab")
    with open(first, "rb") as a, open(second, "rb") as b:
        assert a.read() == b.read()


def test_training_continues_as_if_it_had_not_been_stopped(tmp_path):
    straight = Run().train(9)
    saved(tmp_path, Run().train(5), 5)
    assert loaded(tmp_path)[0].train(4).digest() == straight.digest()


@pytest.mark.long
@pytest.mark.parametrize(
    "name, count",
    [
        ("float16", 1 << 16),
        ("bfloat16", 1 << 16),
        ("float8_e4m3fn", 256),
        ("float8_e5m2", 256),
        ("float8_e4m3fnuz", 256),
        ("float8_e5m2fnuz", 256),
    ],
)
def test_every_bit_pattern_of_the_short_floats_survives(tmp_path, name, count):
    code = numpy.arange(count, dtype=numpy.uint16 if count > 256 else numpy.uint8)
    tensor = torch.from_numpy(code.view(numpy.int16 if count > 256 else numpy.uint8))
    tensor = tensor.view(getattr(torch, name))
    path = saved(tmp_path, run := Run())
    run.extra = {"x": tensor}
    path = saved(tmp_path, run)
    assert bits(loaded(tmp_path)[0].extra) == bits({"x": tensor})
    with h5py.File(path, "r") as file:
        seen = file["extra/x"][()].astype(numpy.float64)
    shown = tensor.to(torch.float64).numpy()
    finite = numpy.isfinite(shown)
    if name == "float8_e4m3fn":  # HDF5 has no word for a format without infinities:
        finite &= abs(shown) < 256  # its greatest exponent is shown as inf and nan
    if "fnuz" in name:
        finite &= abs(shown) < (128 if "e4m3" in name else 32768)
    assert finite.sum() > 0.8 * count * (0.9 if count == 256 else 1)
    numpy.testing.assert_array_equal(seen[finite], shown[finite])


def test_every_dtype_and_shape_survives(tmp_path):
    extra = {}
    for dtype in (
        torch.float64,
        torch.complex64,
        torch.complex128,
        torch.int64,
        torch.int32,
        torch.int16,
        torch.int8,
        torch.uint8,
        torch.uint16,
        torch.uint32,
        torch.uint64,
        torch.bool,
    ):
        for shape in ((), (0,), (3, 0), (1,), (257,), (3, 5, 7)):
            count = int(numpy.prod(shape))
            extra[f"{dtype} {shape}"] = (torch.arange(count) % 2).reshape(shape).to(dtype)
    extra["strided"] = torch.arange(24.0).reshape(4, 6).t()
    extra["conjugate"] = torch.arange(4.0).to(torch.complex64).mul(1j).conj()
    run = Run()
    run.extra = extra
    saved(tmp_path, run, size=2)
    assert bits(loaded(tmp_path, 3)[2].extra) == bits(
        {key: value.resolve_conj() for key, value in extra.items()}
    )


def test_parameters_that_do_not_lie_in_row_order_come_back_in_place(tmp_path):
    run, other = Run(), Run(seed=5)
    for part in (run, other):
        weight = part.model[0].weight
        weight.data = weight.data.t().contiguous().t()
    saved(tmp_path, run, size=2)
    weight = other.model[0].weight
    together(1, lambda comm: Checkpoints(tmp_path, comm=comm).load(model=other.model))
    assert other.model[0].weight is weight and not weight.is_contiguous()
    assert bits(other.model.state_dict()) == bits(run.model.state_dict())


def test_float32_moments_of_bfloat16_parameters_keep_their_bits(tmp_path):
    def moments(run):
        for parameter in run.model.parameters():
            yield run.optimizer.state[parameter]["exp_avg"]

    run = Run(dtype=torch.bfloat16).train(1)
    for parameter in run.model.parameters():
        state = run.optimizer.state[parameter]
        state["exp_avg"] = state["exp_avg"].float() + 1e-6
    saved(tmp_path, run)
    other = loaded(tmp_path, dtype=torch.bfloat16)[0]
    assert [bits(m) for m in moments(other)] == [bits(m) for m in moments(run)]
    assert next(moments(other)).dtype == torch.float32


def test_tied_weights_are_stored_once_and_stay_tied(tmp_path):
    def tied():
        model = torch.nn.ModuleDict(
            {"wte": torch.nn.Embedding(11, 5), "head": torch.nn.Linear(5, 11, bias=False)}
        )
        model["head"].weight = model["wte"].weight
        return model

    model, other = tied(), tied()
    path = together(1, lambda comm: Checkpoints(tmp_path, comm=comm).save(1, model=model))[0]
    with h5py.File(path, "r") as file:
        assert list(file["model"]) == ["wte.weight"]
    together(1, lambda comm: Checkpoints(tmp_path, comm=comm).load(model=other))
    assert torch.equal(other["head"].weight, model["wte"].weight)
    assert other["head"].weight is other["wte"].weight


class Wrapper(torch.nn.Module):
    def __init__(self, module):
        super().__init__()
        self.module = module


@pytest.mark.long
def test_wrappers_leave_no_trace_in_the_names(tmp_path):
    run = Run().train(1)
    wrapped = Wrapper(torch.compile(run.model, backend="eager"))
    run.model[2] = torch.compile(run.model[2], backend="eager")
    path = together(
        1,
        lambda comm: Checkpoints(tmp_path, comm=comm).save(
            1, model=wrapped, optimizer=run.optimizer
        ),
    )[0]
    with h5py.File(path, "r") as file:
        assert sorted(file["model"]) == sorted(Run().model.state_dict())
        assert sorted(file["optimizer"]) == sorted(
            name for name, _ in Run().model.named_parameters()
        )
    other = Run(seed=4)
    together(
        1,
        lambda comm: Checkpoints(tmp_path, comm=comm).load(
            model=other.model, optimizer=other.optimizer
        ),
    )
    assert bits(list(other.model.state_dict().values())) == bits(
        list(run.model.state_dict().values())
    )


def test_every_rank_gets_its_own_generators_back(tmp_path):
    state = random.getstate(), numpy.random.get_state(), torch.get_rng_state()
    random.gauss(0, 1), numpy.random.normal()  # so that a second gaussian is kept in store
    run = Run()
    saved(tmp_path, run)
    drawn = [random.gauss(0, 1), random.random(), numpy.random.normal(), float(torch.rand(()))]
    random.seed(1), numpy.random.seed(1), torch.manual_seed(1)
    loaded(tmp_path)
    again = [random.gauss(0, 1), random.random(), numpy.random.normal(), float(torch.rand(()))]
    assert drawn == again
    before = torch.get_rng_state()
    together(1, lambda comm: Checkpoints(tmp_path, comm=comm).load(model=run.model))
    assert torch.equal(torch.get_rng_state(), before)  # the model alone is no resumption
    random.setstate(state[0]), numpy.random.set_state(state[1]), torch.set_rng_state(state[2])


def test_a_module_with_state_of_its_own_kind_comes_back(tmp_path):
    class Counter(torch.nn.Module):
        def __init__(self, count):
            super().__init__()
            self.count = count

        def get_extra_state(self):
            return {"count": self.count, "table": torch.full((3,), self.count)}

        def set_extra_state(self, state):
            self.count = state["count"] + int(state["table"][0]) * 100

    together(1, lambda comm: Checkpoints(tmp_path, comm=comm).save(1, model=Counter(7)))
    other = Counter(0)
    together(1, lambda comm: Checkpoints(tmp_path, comm=comm).load(model=other))
    assert other.count == 707


def test_an_empty_directory_is_step_0_and_changes_nothing(tmp_path):
    run = Run(seed=99)
    before = run.digest()
    assert together(
        2, lambda comm: Checkpoints(tmp_path / "a" / "b", comm=comm).load(**run.parts())
    ) == [0, 0]
    assert run.digest() == before


# -- the file ------------------------------------------------------------------------------------


def test_the_file_is_what_the_format_says(tmp_path):
    path = saved(tmp_path, Run().train(1), 1200, 2)
    assert os.path.basename(path) == "step-00001200.h5"
    with h5py.File(path, "r") as file:
        assert dict(file.attrs) == {
            "format": b"mpitrain-checkpoint",
            "format_version": 2,
            "min_reader": 1,
            "step": 1200,
            "world_size": 2,
            "block_bytes": 256,
            "shards": 0,
        }
        assert sorted(file) == ["documents", "integrity", "model", "optimizer", "rng"]
        assert file["model/0.weight"].shape == (40, 30)
        assert file["optimizer/0.weight/exp_avg"].dtype == numpy.float32
        assert file["rng/torch_cpu"].shape == (2, 5056)
        assert json.loads(file["documents/data"][()])["state"]["consumed"] == 8
        plain = []
        file.visititems(
            lambda _, o: (
                plain.append(
                    o.chunks is None and o.id.get_offset() is not None and not o.dtype.hasobject
                )
                if isinstance(o, h5py.Dataset)
                else None
            )
        )
        assert all(plain) and len(plain) > 20


def test_nothing_in_the_file_tells_the_time(tmp_path):
    """Else two saves of one state differed where a second ends between them: HDF5 1.10 did that."""
    names = ["/"]
    with h5py.File(saved(tmp_path, Run().train(1)), "r") as file:
        file.visit(names.append)
        times = {name: h5py.h5o.get_info(file[name].id) for name in names}
    assert {"model", "optimizer/0.weight", "integrity"} <= set(names)
    assert {(info.mtime, info.ctime) for info in times.values()} == {(0, 0)}


def test_nothing_in_the_package_unpickles():
    folder = os.path.dirname(save.__file__)
    for name in os.listdir(folder):
        if name.endswith(".py"):
            with open(os.path.join(folder, name)) as file:
                text = file.read()
            assert not re.search(r"import pickle|torch\.load\(|allow_pickle|\beval\(", text), name
