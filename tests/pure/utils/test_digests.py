"""A digest sees what it promises to see, and the stored one keeps its values."""

import pytest
import torch

from mpitrain.utils import digests
from mpitrain.utils.digests import COLUMNS, differing_ranks, exact_digest, sketch_digest


@pytest.mark.parametrize(
    "dtype, width, stored",
    [
        (torch.float32, 7, 1051380884),
        (torch.float32, 1000, 1597105469),
        (torch.bfloat16, 1000, 3513883523),
        (torch.int64, 1000, 2971284952),
        (torch.uint8, 1000, 3555731147),
    ],
)
def test_the_stored_digest_has_the_values_of_0_5_0(dtype, width, stored):
    assert sketch_digest((torch.arange(3 * width) % 200).to(dtype).view(3, width)) == stored


def test_the_exact_digest_sees_what_cancels_in_a_sketch():
    rows = torch.arange(2.0 * COLUMNS).view(2, COLUMNS)
    for other in rows.flip(0), -rows:
        assert sketch_digest(other) == sketch_digest(rows)
        assert exact_digest(other) != exact_digest(rows)


def test_the_exact_digest_sees_each_block_also_without_the_native_library(monkeypatch):
    monkeypatch.setattr(digests, "BLOCK_BYTES", 64)
    tensors = list(torch.eye(40))
    native = [exact_digest(x) for x in tensors]
    monkeypatch.setattr(digests, "_library", lambda: None)
    assert [exact_digest(x) for x in tensors] == native
    assert len(set(native)) == len(tensors)


def test_the_exact_digest_depends_on_the_shape_and_not_on_the_layout():
    x = torch.complex(torch.arange(6.0), torch.ones(6)).view(2, 3)
    assert exact_digest(x.T.contiguous().T) == exact_digest(x) != exact_digest(x.view(3, 2))
    assert exact_digest(x.conj()) == exact_digest(x.conj_physical()) != exact_digest(x)
    assert len({exact_digest(each) for each in (x[:0], x[0, 0], x[:1, 0], b"", "")}) == 5


def test_an_unknown_digest_is_not_known_to_differ():
    assert differing_ranks([0, None, 1, 0, 2]) == [2, 4]
    assert differing_ranks([0, 1, 1], reference=1) == [0]
    assert differing_ranks([None, 1, 2]) == []


@pytest.mark.parametrize("count", [0, 4])
def test_a_tensor_can_be_resized_after_its_digest(count):
    tensor = torch.ones(count)
    exact_digest(tensor)
    assert tensor.resize_(4000).numel() == 4000
