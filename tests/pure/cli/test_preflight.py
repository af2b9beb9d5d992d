"""The preflight names the node that is slow, and no other."""

from types import SimpleNamespace

import pytest
import torch

from mpitrain.cli.preflight import measure
from mpitrain.cli.preflight.judge import Node, best, judge, rounds
from mpitrain.cli.preflight.main import report, write

FAST, SPEED = 100e9, 10e9


def cluster(count, slow_compute=(), slow_link=(), slow_pair=(), factor=0.5):
    """Return nodes whose links are as slow as the slower end."""

    def speed(a, b):
        return SPEED * (factor if {a, b} & set(slow_link) or {a, b} == set(slow_pair) else 1)

    return [
        Node(
            f"n{a}",
            FAST * (factor if a in slow_compute else 0.97),
            {f"n{b}": speed(a, b) for b in range(count) if b != a},
        )
        for a in range(count)
    ]


@pytest.mark.parametrize("count", [3, 4, 8, 33])
@pytest.mark.parametrize("fault", ["slow_compute", "slow_link"])
def test_a_node_throttled_by_half_is_named_and_no_other(count, fault):
    bad, slow = judge(cluster(count, **{fault: [1]}))
    assert [entry.host for entry in bad] == ["n1"] and not slow
    assert "50% of the usual" in bad[0].why or "52%" in bad[0].why


def test_equal_nodes_are_good_and_so_is_noise_of_a_tenth():
    assert judge(cluster(4)) == ([], [])
    assert judge(cluster(4, slow_compute=[2], slow_link=[3], factor=0.9)) == ([], [])


def test_a_node_that_was_disturbed_once_is_good_and_one_that_is_always_slow_is_not():
    first, again = cluster(4, slow_compute=[1], slow_link=[3]), cluster(4, slow_compute=[1, 2])
    assert [entry.host for entry in judge(first)[0]] == ["n1", "n3"]
    assert [entry.host for entry in judge(best(first, again))[0]] == ["n1"]


def test_one_slow_link_between_good_nodes_blames_neither():
    bad, slow = judge(cluster(5, slow_pair=(1, 3)))
    assert not bad and len(slow) == 1 and slow[0].startswith("n1 - n3: 5000 MB/s")


def test_of_two_nodes_the_link_blames_neither_but_a_slow_one_is_named():
    assert judge(cluster(2, slow_pair=(0, 1))) == ([], [])
    assert [entry.host for entry in judge(cluster(2, slow_compute=[0]))[0]] == ["n0"]


def test_a_single_node_is_good():
    assert judge([Node("n0", FAST, {})]) == ([], [])


@pytest.mark.parametrize("count", [1, 2, 3, 4, 7, 8, 33])
def test_each_two_nodes_meet_once_and_no_node_twice_in_a_round(count):
    met = [tuple(sorted(pair)) for pairing in rounds(count) for pair in pairing]
    assert sorted(met) == [(a, b) for a in range(count) for b in range(a + 1, count)]
    for pairing in rounds(count):
        assert len({node for pair in pairing for node in pair}) == 2 * len(pairing)


def test_the_list_holds_one_name_a_line_as_batch_scripts_read_it(tmp_path):
    nodes = cluster(4, slow_compute=[1], slow_link=[2])
    bad, slow = judge(nodes)
    write(tmp_path / "exclude", bad)
    assert (tmp_path / "exclude").read_text() == "n1\nn2\n"
    lines = report(nodes, bad, slow)
    assert [line.split()[:2] for line in lines[:4]] == [
        ["good", "n0"],
        ["BAD", "n1"],
        ["BAD", "n2"],
        ["good", "n3"],
    ]
    assert lines[-1] == "preflight: 2 of 4 nodes are bad"


@pytest.mark.parametrize(
    "gpus, granted, expected",
    [  # the GPU of each rank, '-' if it fails; Slurm's grant on each node
        ("ab cd", None, []),
        ("ab --", None, ["n1"]),
        ("ab c", None, []),
        ("aa cd", "22", ["n0"]),
        ("ab c- --", "222", ["n1", "n2"]),
        ("ab cc", "21", []),
        ("ab --", "00", []),
        ("ab --", "20", []),
        ("-- --", "22", []),
    ],
)
def test_a_node_that_lacks_gpus_is_bad_except_in_a_cpu_job(gpus, granted, expected, monkeypatch):
    def copy(tensor, device):
        if device.uuid == "-":
            raise RuntimeError("uncorrectable ECC error")
        return tensor

    def all_gather(entry):  # complete for the last rank
        entries.append(entry)
        return entries

    entries, cuda = [], SimpleNamespace(get_device_properties=lambda device: device)
    places = [node for node, ids in enumerate(gpus.split()) for _ in ids]
    comm = SimpleNamespace(nodes=places, all_gather_object=all_gather)
    monkeypatch.setattr(torch.Tensor, "to", copy)
    monkeypatch.setattr(torch, "get_device_module", lambda device: cuda)
    monkeypatch.setattr(measure, "product", lambda comm: FAST)
    monkeypatch.setattr(measure, "pairs", lambda comm, hosts: {})
    monkeypatch.setattr("socket.gethostname", lambda: f"n{comm.node}")
    monkeypatch.setenv("SLURM_JOB_ID", "7" if granted else "")
    for node, uuid in zip(places, gpus.replace(" ", ""), strict=True):
        comm.node, comm.device = node, SimpleNamespace(type="cuda", uuid=uuid)
        monkeypatch.setenv("SLURM_GPUS_ON_NODE", granted[node] if granted else "")
        nodes = measure.measure(comm)

    assert [entry.host for entry in judge(best(nodes, nodes))[0]] == expected
