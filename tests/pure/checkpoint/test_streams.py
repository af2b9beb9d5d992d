"""Generators that a program made for itself come back, each rank's own."""

import random
from itertools import combinations
from unittest.mock import Mock

import numpy
import pytest
import torch
from checkpoint_ranks import together

from mpitrain.checkpoint import Checkpoints
from mpitrain.checkpoint.contents import rng
from mpitrain.cli import inspect
from mpitrain.data import Sampler
from mpitrain.errors import Mismatch, UsageError
from mpitrain.optim.method.model_average import _snapshot_generators

BITS = ("PCG64", "MT19937", "Philox", "SFC64", "PCG64DXSM")


def generators(seed):
    """Return name -> (generator, how to draw from it); some hold back half of what they drew."""
    torchs = torch.Generator()
    torchs.manual_seed(seed)
    found = {"torch/own": (torchs, lambda: torch.rand(3, generator=torchs).tolist())}
    for bits in BITS:
        one = numpy.random.Generator(getattr(numpy.random, bits)(seed))
        one.integers(0, 9, dtype=numpy.uint8)
        found[bits] = (
            one,
            lambda one=one: (
                one.random(3).tolist() + [int(one.integers(0, 1 << 20, dtype=numpy.uint32))]
            ),
        )
    pythons = random.Random(seed)
    pythons.gauss(0, 1)
    return {**found, "py": (pythons, lambda: [pythons.gauss(0, 1), pythons.random()])}


def run(path, size, seed, act):
    """Run act(checkpoints, parts) on ranks with generators seeded apart; return what each drew."""

    def program(comm):
        checkpoints = Checkpoints(path, comm=comm)
        mine = generators(seed + comm.rank)
        for name, (generator, _) in mine.items():
            checkpoints.add_stream(name, generator)
        act(checkpoints, {"data": Sampler(100, 1, comm=comm)})
        return {name: draw() for name, (_, draw) in mine.items()}

    return together(size, program)


def saved(path, size):
    return run(path, size, 10, lambda checkpoints, parts: checkpoints.save(1, **parts))


def loaded(path, size):
    return run(path, size, 70, lambda checkpoints, parts: checkpoints.load(**parts))


@pytest.mark.parametrize("size", [1, 3])
def test_every_kind_of_generator_goes_on_where_it_was_on_every_rank(tmp_path, size):
    assert saved(tmp_path, size) == loaded(tmp_path, size)


def test_draws_between_the_load_and_the_loop_are_undone(tmp_path):
    checkpoints, sampler, noise = Checkpoints(tmp_path), Sampler(4, 1), random.Random(1)
    checkpoints.add_stream("noise", noise)
    next(iter(sampler))
    checkpoints.save(1, data=sampler)
    checkpoints.load(data=sampler)
    first = noise.random()
    assert [noise.random() for _ in sampler.epochs(1) for _ in sampler.batches(sampler)][0] == first


@pytest.mark.parametrize("before, after", [(2, 4), (3, 1), (1, 3)])
def test_other_ranks_keep_theirs_and_new_ones_draw_something_else(tmp_path, before, after):
    old, new = saved(tmp_path, before), loaded(tmp_path, after)
    assert new[:before] == old[:after]
    for one, other in combinations(new, 2):
        assert all(one[name] != other[name] for name in one)
    assert new == loaded(tmp_path, after)  # whenever they are loaded


def test_a_converted_checkpoint_gives_new_ranks_the_same(tmp_path, capsys):
    saved(tmp_path / "a", 2)
    direct = loaded(tmp_path / "a", 4)
    assert inspect.main(["convert", str(tmp_path / "a"), str(tmp_path / "b"), "--world", "4"]) == 0
    assert loaded(tmp_path / "b", 4) == direct


def test_a_stream_that_was_not_saved_stays_as_it_is(tmp_path, caplog):
    caplog.set_level("INFO", "mpitrain")
    together(
        1, lambda comm: Checkpoints(tmp_path, comm=comm).save(1, data=Sampler(100, 1, comm=comm))
    )
    assert loaded(tmp_path, 1) == run(tmp_path, 1, 70, lambda checkpoints, parts: None)
    assert "holds no state for generator 'py', which stays unchanged" in caplog.text


def test_a_stream_of_another_kind_is_refused(tmp_path):
    saved(tmp_path, 1)

    def program(comm):
        checkpoints = Checkpoints(tmp_path, comm=comm)
        checkpoints.add_stream("PCG64", numpy.random.Generator(numpy.random.SFC64(1)))
        checkpoints.load(data=Sampler(100, 1, comm=comm))

    with pytest.raises(Mismatch, match="the generator 'PCG64' was PCG64 and is SFC64"):
        together(1, program)


@pytest.mark.parametrize(
    "name, generator, words",
    [
        ("numpy", random.Random(), "no other generator uses"),
        ("", random.Random(), "give a string"),
        (3, random.Random(), "give a string"),
        ("x", 5, "generator=int: give a torch.Generator"),
    ],
)
def test_what_cannot_be_a_stream_is_a_usage_error(tmp_path, name, generator, words):
    with pytest.raises(UsageError, match=words):
        Checkpoints(tmp_path).add_stream(name, generator)


def test_a_name_is_taken_once(tmp_path):
    checkpoints = Checkpoints(tmp_path)
    checkpoints.add_stream("mine", random.Random())
    with pytest.raises(UsageError, match="name='mine'"):
        checkpoints.add_stream("mine", random.Random())
    assert set(rng.NAMES) >= set(rng.capture())


@pytest.mark.parametrize("kind", ["cuda", "xpu"])
def test_a_gpus_generator_survives_a_resume_and_an_evaluation(tmp_path, monkeypatch, kind):
    module, generator = torch.get_device_module(kind), torch.Generator()
    monkeypatch.setattr(torch.accelerator, "current_accelerator", lambda **_: torch.device(kind))
    monkeypatch.setattr(module, "is_available", lambda: True)
    monkeypatch.setattr(module, "is_initialized", lambda: True)
    monkeypatch.setattr(module, "current_stream", lambda: Mock(device_index=0, stream_id=0))
    monkeypatch.setattr(module, "get_rng_state", generator.get_state)
    monkeypatch.setattr(module, "set_rng_state", generator.set_state)
    with Checkpoints(tmp_path) as checkpoints:
        checkpoints.save(1, data=(data := Sampler(100, 1)))
        after_evaluation = _snapshot_generators()
        expected = torch.rand(3, generator=generator)
        for restore in after_evaluation, lambda: checkpoints.load(data=data):
            restore()
            assert torch.equal(torch.rand(3, generator=generator), expected)
    assert f"torch_{kind}" in rng.capture()
