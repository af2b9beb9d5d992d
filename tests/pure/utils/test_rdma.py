"""Port counters of InfiniBand hardware, in a made-up sysfs. Soft-RoCE's are real in tests/rdma."""

import re

import pytest

from mpitrain.utils import rdma

NBYTES = 4 << 20


@pytest.mark.long
@pytest.mark.parametrize(
    "words, ipoib_bytes, segments, transport",
    [
        (NBYTES // 4, 0, 900, "RDMA"),
        (0, 0, 3000, "TCP"),
        (NBYTES // 8, 0, 1500, "RDMA and TCP"),
        (NBYTES // 4 + 9000, NBYTES, 2000, "TCP"),  # IP over InfiniBand
        (0, 0, 3, "unknown"),
        ("N/A (no PMA)", 0, 3000, "unknown"),
        (2**32 - 1, 0, 3000, "unknown"),
    ],
)
def test_the_transport_follows_from_the_counters(
    tmp_path, monkeypatch, words, ipoib_bytes, segments, transport
):
    def count(words, ipoib_bytes, segments):
        monkeypatch.setattr(rdma, "_tcp_segments", lambda: segments)
        for name, value in {
            "ports/1/state": "4: ACTIVE",
            "ports/2/state": "1: DOWN",
            "ports/1/counters/port_xmit_data": words,
            "device/net/ib0/type": 32,
            "device/net/ib0/statistics/tx_bytes": ipoib_bytes,
        }.items():
            path = tmp_path / "mlx5_0" / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(f"{value}\n")

    monkeypatch.setattr(rdma, "DEVICES", tmp_path)
    count(0, 0, 0)
    assert list(rdma.active_ports()) == ["mlx5_0:1"]
    assert rdma.measure(lambda: count(words, ipoib_bytes, segments), NBYTES).transport == transport


@pytest.mark.parametrize(
    "device, state, kernel_copies, hazard",
    [
        ("mlx5_0", "1: DOWN", False, "^$"),
        ("mlx5_0", "4: ACTIVE", True, "^$"),
        ("mlx5_0", "4: ACTIVE", False, "mlx5_0:1"),
        ("cxi0", "", True, "Slingshot"),
    ],
)
def test_a_fork_is_safe_without_rdma_or_if_the_kernel_copies(
    tmp_path, monkeypatch, device, state, kernel_copies, hazard
):
    (tmp_path / device / "ports/1").mkdir(parents=True)
    (tmp_path / device / "ports/1/state").write_text(state)
    monkeypatch.setattr(rdma, "DEVICES", tmp_path)
    monkeypatch.setattr(rdma, "SLINGSHOT_DEVICES", tmp_path)
    monkeypatch.setattr(rdma, "_kernel_copies_on_fork", lambda: kernel_copies)
    assert re.search(hazard, rdma.fork_hazard())
