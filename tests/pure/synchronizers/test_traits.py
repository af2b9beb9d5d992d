"""The built-in methods declare what the core reads from them."""

import pytest
import torch

import mpitrain as mt
from mpitrain import compressors, synchronizers
from mpitrain.compressors import RankContext, Segment
from mpitrain.compressors.protocol import traits_of
from mpitrain.compressors.sign_bits import Votes


def first_message(codec, step):
    values = torch.randn(3072, generator=torch.Generator().manual_seed(0))
    values[::2] = 0  # ties, for the votes
    exchange = codec.talk(codec, values, None, [Segment(0, 3072)], RankContext(0, 3, step))
    return next(exchange).message[:, :128].clone()  # the padding at its end is undefined


@pytest.mark.parametrize(
    "codec", [mt.Int8("stochastic"), mt.QSGD(), mt.TernGrad(), mt.Natural(), Votes()], ids=repr
)
def test_a_stochastic_codec_draws_other_numbers_in_each_step(codec):
    assert torch.equal(first_message(codec, 1), first_message(codec, 1))
    assert not torch.equal(first_message(codec, 1), first_message(codec, 3))


@pytest.mark.parametrize(
    "name, mean",
    [("terngrad", mt.Int8("stochastic")), ("ef_sign", mt.Int8()), ("one_bit", mt.Int8())],
)
def test_a_coarse_codec_returns_its_means_in_eight_bits(name, mean):
    assert traits_of(compressors.TABLE[name]()).mean_compressor == mean


def test_gossip_keeps_the_order_of_its_collectives_only_if_it_waits():
    assert synchronizers.traits_of(mt.Gossip()).same_order
    assert not synchronizers.traits_of(mt.Gossip(waits=False)).same_order


def test_a_synchronizer_loads_as_a_safe_global():
    """torch.load(weights_only=True) compares the module's name."""
    for name, kind in synchronizers.TABLE.items():
        assert kind is None or kind.__module__ == f"mpitrain.synchronizers.{name}"
