"""Calls that earlier releases accepted through the compressor interface."""

import pickle
from dataclasses import dataclass

import pytest
import torch
from methods import trained

import mpitrain as mt
from mpitrain import compressors
from mpitrain.compressors import Kept, Notes, RankContext, Run, Seat, talks
from mpitrain.gradients.arena import Arena


def first_request(call, *args, **kwargs):
    request = next(call(*args, **kwargs))
    return request.collective, request.message.shape


@pytest.mark.parametrize("name", sorted(compressors.TABLE))
def test_talk_takes_its_released_keywords(name):
    codec = mt.Threshold(0.5) if name == "threshold" else compressors.TABLE[name]()
    values, rest = torch.ones(1024), (torch.zeros(1024), [Run(0, 1024, 32)], Seat(0, 2))
    expected = first_request(codec.talk, codec, values.clone(), *rest)
    for names in ("code values left runs seat", "codec values residual segments ctx"):
        keywords = dict(zip(names.split(), (codec, values.clone(), *rest), strict=True))
        assert first_request(codec.talk, **keywords) == expected


def test_the_parts_of_an_exchange_take_their_released_keywords():
    values, runs = torch.ones(8), [Run(0, 8)]
    assert first_request(talks.dense, values, left=None) == ("all_reduce", (8,))
    assert talks.shorter(values, runs=runs, size=2) == 32
    keywords = {"code": mt.FP16(), "values": values, "left": None, "runs": runs, "seat": Seat(0, 2)}
    assert next(talks.scattered(**keywords, bounds=[0, 4, 8])).collective == "all_to_all"
    assert next(talks.spread(**keywords, bounds=[0, 4, 8])).collective == "all_gather"
    mt.DGC().prepare(values, runs=runs, seat=Seat(0, 2))
    assert "momentum" in runs[0].notes


def test_kept_and_notes_have_their_released_members():
    arena, kept = Arena({0: torch.zeros(4)}, [0], 1024), Kept(chosen=lambda kind: kind != "flags")
    kept.load(["w"], {"w": torch.ones(4), ":turn": torch.tensor(3), ":m:w": torch.ones(2)})
    kept.begin(arena=arena, adds=False)
    assert (kept.turn, kept.again, kept.notes.of(0)["m"].tolist()) == (3, False, [1, 1])
    kept.notes.of(0)["m"] = torch.zeros(2)
    kept.drop()
    kept.commit()
    kept.level(mean=lambda flat: flat.mul_(2))
    kept.turn = 5
    stored = {key: value.tolist() for key, value in kept.named(["w"]).items()}
    assert stored == {"w": [2, 2, 2, 2], ":m:w": [2, 2], ":turn": 5}

    notes = Notes()
    notes.load(["w"], kept.notes.named(["w"]))
    notes.level(mean=lambda flat: flat.add_(1))
    notes.drop()
    assert Notes.named(notes, ["v"])[":m:v"].tolist() == [3, 3]


def test_a_seat_unpacks_to_five_fields_and_keeps_the_sixth():
    for seat in (Seat(0, 2, reproducible=True), Seat(0, 2, 0, 0, 1.0, True)):
        moved = pickle.loads(pickle.dumps(seat._replace(turn=3)))
        assert [*moved] == [0, 2, 3, 0, 1.0]
        assert moved.reproducible and moved[5]
    assert [*RankContext(0, 2)] == [0, 2, 0, 0, 1.0, False]


@dataclass(frozen=True)
class FiveFields:
    unit, feedback = 1, False

    def talk(self, code, values, left, runs, seat):
        _rank, _size, _turn, _place, _scale = seat
        yield from talks.dense(values, left=left)


@dataclass(frozen=True)
class SixFields:
    unit, feedback = 1, False

    def talk(self, codec, values, residual, segments, ctx):
        _rank, _size, _turn, _place, _scale, _reproducible = ctx
        yield from talks.dense(values, residual=residual)


@pytest.mark.parametrize("codec", [FiveFields(), SixFields()], ids=repr)
def test_a_compressor_unpacks_the_context_of_its_release(codec):
    torch.testing.assert_close(trained(2, 2, compressor=codec)[0][0], trained(2, 2)[0][0])
