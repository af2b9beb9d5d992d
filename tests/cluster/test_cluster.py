"""mpitrain on emulated nodes: right results, and the right bytes on the links."""

import json
import re

import pytest
from cluster.emulated import medians, seconds_of

from mpitrain.executors.runners.plan import LEAST

LAYOUTS = [(2, 2), (1, 1, 1), (1, 2)]
MESSAGE = 8 << 20


@pytest.mark.parametrize("executor", ["native", pytest.param("python", marks=pytest.mark.rare)])
@pytest.mark.parametrize("layout", LAYOUTS, ids=str)
def test_every_verb_is_right_on_nodes(cluster, layout, executor):
    variables = {"MPITRAIN_EXECUTOR": executor}
    assert "ok" in cluster.launch(layout, "verbs.py", *layout, variables=variables)


@pytest.mark.parametrize("layout", [(2, 2), (3, 1), (1, 1, 1, 1)], ids=str)
def test_hierarchical_sends_only_a_nodes_share(cluster, layout, tmp_path):
    """2 (m-1)/m of the message leave each of m nodes; 6 % more for headers of TCP and of MPI."""
    fast = {"intra": [1e-6, 1e-10], "inter": [1e-5, 1e-10], "gamma": 0, "adapters": 1}
    about = dict.fromkeys(("when", "where", "how"), "so that init sends nothing to measure links")
    table = tmp_path / "table.json"
    table.write_text(json.dumps({"measured": about, "machine": fast, "best": {}}))
    variables = {"MPITRAIN_TABLE": str(table)}
    sent = {}
    for times in (1, 4):
        before = [cluster.sent_once(node + 1) for node in range(len(layout))]
        cluster.launch(
            layout, "all_reduce.py", MESSAGE, times, "float32", "hierarchical", variables=variables
        )
        sent[times] = [cluster.sent_once(node + 1) - old for node, old in enumerate(before)]
    nodes = len(layout)
    for more, less in zip(sent[4], sent[1], strict=True):
        share = (more - less) / 3 / MESSAGE  # of 3 all-reduces, without those of the start
        assert 0.99 * 2 * (nodes - 1) / nodes <= share <= 1.06 * 2 * (nodes - 1) / nodes


def test_the_ddp_hook_sends_each_value_off_the_node_once(cluster):
    """Plain DDP's ring sends 2 * 3/4 of the bytes, and int8 between two nodes 2 * 1/2 * 1/4."""
    measured, counted = map(float, cluster.launch((2, 2), "hook_bytes.py", "int8").split()[-2:])
    assert 0.15 < counted <= measured < 0.2


def test_transport_defaults_reach_every_rank_or_init_refuses(cluster):
    assert "set on 3 ranks" in cluster.launch((2, 1), "transport.py")
    with pytest.raises(AssertionError, match="is 256K on rank 0 but not set on rank 2"):
        cluster.launch((2, 1), "transport.py", 2, timeout=60)


def test_a_rate_and_a_delay_are_what_was_asked(nodes):
    """8 MiB are no faster than a link of 1 Gbit/s; 50 us each way are felt by 8 bytes."""
    nodes.shape("1gbit", 50)
    long = min(
        seconds_of(nodes.launch((1, 1), "all_reduce.py", MESSAGE, 10, "float32", "ring"))["ring"]
    )
    short = medians(nodes.launch((1, 1), "all_reduce.py", 8, 20, "float32", "recursive_doubling"))[
        "recursive_doubling"
    ]
    assert MESSAGE / long < 1.05e9 / 8 and short > 50e-6  # a busy machine only adds time


@pytest.mark.parametrize("layout", [(1, 1), (2, 1, 1)], ids=str)
def test_long_messages_are_cut_short_on_slow_links_without_a_table(nodes, layout):
    """No try can be quicker than the link, so this holds however busy the machine is."""
    nodes.shape("1gbit", 50)
    text = nodes.launch(layout, "piece.py", variables={"MPITRAIN_TABLE": "none"})
    assert str(LEAST) in text.split()


@pytest.mark.rare
def test_the_store_listens_late_and_only_on_the_address_between_nodes(cluster):
    output = cluster.launch((1, 2), "../../system/programs/ports.py")
    assert re.search(r"the store listens on (?!0\.|127\.)\d+\.\d+\.\d+\.1\n", output), output
