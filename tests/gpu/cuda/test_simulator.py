"""The simulated GPU breaks the programs that a real one may break."""

import pytest
import torch

pytestmark = [
    pytest.mark.mpi(min_size=2),
    pytest.mark.parametrize("device", ["through_host_memory"], indirect=True),
    pytest.mark.each_transport,
    pytest.mark.usefixtures("counters"),  # only on the simulated driver
]
ROUNDS = range(1, 100)  # in each, a stream stalls with a probability of at least 1/3


def test_the_host_and_other_streams_overtake_a_kernel(device):
    def is_stale(value):
        result = device.on(torch.zeros(1)) + value
        early = device.now(result).item()
        assert result.item() == value
        return early != value

    assert any(map(is_stale, ROUNDS))


def test_a_queued_kernel_does_not_keep_its_operand_alive(device):
    def is_overwritten(value):
        x = device.on(torch.zeros(1))
        with torch.cuda.stream(side := torch.cuda.Stream()):
            result = x + 0
        del x  # without record_stream, so the next tensor gets its memory
        device.on(torch.tensor([float(value)]))
        side.synchronize()
        return result.item() == value

    assert any(map(is_overwritten, ROUNDS))
