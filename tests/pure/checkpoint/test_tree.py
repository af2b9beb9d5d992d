"""Documents: what goes in comes out, with its types; what cannot is refused with its place."""

import json
import math
from collections import Counter, OrderedDict

import numpy
import pytest
import torch

from mpitrain.checkpoint.format.tree import Tensors, decode, encode
from mpitrain.errors import Damaged, UsageError


def there_and_back(value):
    tensors = Tensors()
    text = json.dumps(encode(value, "/extra", tensors), allow_nan=False)
    held = {path: torch.as_tensor(tensor).clone() for path, tensor in tensors.items()}
    return decode(json.loads(text), held.__getitem__)


@pytest.mark.parametrize(
    "value",
    [
        None,
        True,
        False,
        0,
        -3,
        2**70,
        0.1,
        -0.0,
        5e-324,
        1.7976931348623157e308,
        "",
        'ä\0\n"',
        [],
        (),
        {},
        [1, (2, [3, ()])],
        {"a": {"b": (1, 2)}},
        {1: "x", "1": "y", None: 0, 2.5: 1},
        {(1, "a"): 2},
        {"$tensor": "not one"},
        {"$tuple": [1], "b": 2},
        {"$x": {"$y": 1}},
        b"\0\xff",
        torch.float32,
        torch.bfloat16,
    ],
)
def test_values_come_back_with_their_types(value):
    back = there_and_back(value)
    assert back == value
    assert type(back) is type(value)
    assert repr(back) == repr(value)


def test_floats_that_json_lacks_come_back():
    nan, inf, minus = there_and_back([math.nan, math.inf, -math.inf])
    assert math.isnan(nan) and inf == math.inf and minus == -math.inf


def test_a_counter_stays_a_counter_and_an_ordered_dict_keeps_its_order():
    assert there_and_back(Counter({30: 2, 80: 1})) == Counter({30: 2, 80: 1})
    assert isinstance(there_and_back(Counter({30: 2})), Counter)
    assert list(there_and_back(OrderedDict(b=1, a=2))) == ["b", "a"]


def test_tensors_and_arrays_come_back_as_what_they_were():
    back = there_and_back({"t": torch.arange(3), 5: [numpy.arange(4.0)], "s": numpy.float32(0.5)})
    assert torch.equal(back["t"], torch.arange(3))
    assert isinstance(back[5][0], numpy.ndarray) and back[5][0].tolist() == [0, 1, 2, 3]
    assert back["s"] == 0.5


def test_keys_with_the_same_text_do_not_share_a_path():
    back = there_and_back({1: torch.tensor(1), "1": torch.tensor(2)})
    assert back[1] == 1 and back["1"] == 2


def test_one_tensor_under_two_names_is_held_once():
    tensors, weight = Tensors(), torch.ones(3)
    document = encode({"a": weight, "b": weight, "c": weight.clone()}, "/model", tensors)
    assert document["a"] == document["b"] != document["c"]
    assert list(tensors) == ["/model/a", "/model/c"]
    plain, transposed = encode([square := torch.ones(2, 2), square.T], "/extra", tensors)
    assert plain != transposed


@pytest.mark.parametrize(
    "value",
    [
        {"x": [0, {"y": object()}]},
        {"x": [0, {"y": lambda: 0}]},
        {"x": [0, {"y": {1, 2}}]},
        {"x": [0, {"y": 1j}]},
    ],
)
def test_what_cannot_be_held_is_refused_with_its_place(value):
    with pytest.raises(UsageError, match="/extra/x/1/y is a "):
        encode(value, "/extra", Tensors())


def test_an_unknown_mark_is_damage():
    with pytest.raises(Damaged, match="eval"):
        decode({"$eval": "1"}, None)
