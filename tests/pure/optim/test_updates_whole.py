"""The update of every parameter on every rank, without ranks."""

from types import SimpleNamespace

import pytest

torch = pytest.importorskip("torch")

from mpitrain.optim.updates import heap  # noqa: E402
from mpitrain.optim.updates.whole import Whole  # noqa: E402


@pytest.mark.parametrize("momentum", [0.0, 0.9])
def test_freed_memory_is_given_back_once_with_and_without_state(monkeypatch, momentum):
    calls = []
    monkeypatch.setattr(heap, "trim", lambda: calls.append(1))
    param = torch.nn.Parameter(torch.ones(3))
    update = Whole(
        torch.optim.SGD([param], lr=0.1, momentum=momentum),
        SimpleNamespace(settle_for_update=lambda: None),
    )
    for _ in range(4):
        param.grad = torch.ones(3)
        update.step()
    assert len(calls) == 1
