"""`mpitrain advise` where ranks and TCP share few cores: closed forms, and what was measured."""

import pytest

pytest.importorskip("torch")

from mpitrain.cli.advise import calibration  # noqa: E402
from mpitrain.cli.bench.models import AHEAD  # noqa: E402
from mpitrain.cli.common import method_spec  # noqa: E402
from mpitrain.cli.perfmodel import (  # noqa: E402
    constants,
    message_cost,
    network,
    profiles,  # noqa: E402
    step_model,
)
from mpitrain.cli.perfmodel.clock import Clock, MessageCost, share_cores  # noqa: E402
from mpitrain.cli.perfmodel.profiles import Layer  # noqa: E402
from mpitrain.collectives.machine import Link, Machine  # noqa: E402
from mpitrain.compressors import Int8  # noqa: E402

pytestmark = pytest.mark.long
BETA = 1e-8  # seconds a byte
CORES = 2  # of the machine on which nodes are emulated
DELAYED = 1.45  # times the work of a real network: what delays each packet computes, too
UPDATE = 0.19e-9  # seconds a byte of a step that layers do not tell: 272 ms, not 253, for ResNet-50
MATRICES = 6144 + 12288  # numbers in those of
SMALL = profiles.Profile(
    "small", "", tuple(Layer("", 4 * count, 1e-3, 1e-3) for count in (6144, 0, 12288, 16))
)


@pytest.mark.parametrize(
    "cores, load, found",
    [
        (2, 1, (1, 1)),
        (1, 0, (1, 1)),
        (1, 0.25, (0.75, 1)),
        (1, 1, (0.5, 0.5)),
        (1.5, 1, (0.75, 0.75)),
        (0.5, 1, (0.25, 0.5)),
    ],
)
def test_a_thread_and_its_messages_share_cores_fairly(cores, load, found):
    assert share_cores(cores, load) == pytest.approx(found)


def test_where_messages_fill_the_core_of_a_rank_nothing_hides_beside_them():
    """Packing takes 40 ms of the only core, the messages another 40."""
    clock = Clock(1)
    for _ in range(4):
        clock.compute(0.010)
        work = clock.all_reduce(MessageCost(0.010, 0.010), "mean", "")
    work.wait(None, True)
    assert clock.now == pytest.approx(0.080)


def test_a_network_is_as_fast_as_the_cores_of_a_node_feed_it():
    free = Link(0.0, BETA)
    enough, few = (
        network.make_cluster(Machine(free, free, 0.0), 8, 4, network.Host(cores, 2 * BETA))
        for cores in (8, 1)
    )
    assert few.link.beta == 2 * enough.link.beta == 8 * BETA


def test_each_message_to_another_node_takes_of_the_cores_however_short():
    slow = Link(1.0, 0.0)
    ranks = network.make_cluster(
        Machine(Link(0.0, 0.0), slow, 0.0), 4, 1, network.Host(1, cpu_per_message=0.01)
    )
    assert ranks.sendrecv(8).cpu_seconds == pytest.approx(0.01)
    assert ranks.collective("all_reduce", 8).cpu_seconds == pytest.approx(0.02)  # log2 4 of them


@pytest.mark.parametrize("cores, times", [(2, 1.0), (1, 1.2), (0.5, 1.4)])
def test_looking_for_messages_hinders_packing_where_no_core_is_left(cores, times):
    """Nothing but packing takes time: a second of a core."""
    free, layers = Link(0.0, 0.0), SMALL.stretched(0, 0)
    ranks = network.make_cluster(
        Machine(free, free, 0.0), 2, 1, network.Host(cores, polling_load=0.2)
    )
    found = step_model.method_step(
        layers, method_spec.options("int8"), ranks, layers.nbytes, ends=[3]
    )
    assert found.seconds == pytest.approx(times / min(1, cores))


def predicted(profile, size, each, rate, method="wait_free", update=None):
    """Return the seconds of a step on emulated nodes."""
    layers = profiles.read(profile)
    update = update or UPDATE * layers.nbytes * max(1, size / CORES)
    layers = layers._replace(layers=(Layer("update", 0, update, 0.0), *layers.layers))
    ranks = network.make_cluster(
        network.parse_links(f"{rate} Gbit/s, 100 us"),
        size,
        each,
        network.Host(
            CORES * each / size,
            DELAYED * constants.CPU_PER_BYTE,
            DELAYED * constants.POLLING_LOAD,
            constants.COPY_RATE,
        ),
    )
    if method == "wait_free":
        return step_model.dense_step(layers, method, ranks, AHEAD).seconds
    options = method_spec.options(method)
    speed = calibration.Speeds().rate(method, *message_cost.encoders(options, ranks))
    return step_model.method_step(layers, options, ranks, speed, AHEAD).seconds


@pytest.mark.parametrize(
    "profile, size, each, rate, measured",
    [
        ("resnet50", 2, 1, 10, 0.301),
        ("resnet50", 2, 1, 1, 0.964),
        ("resnet50", 4, 1, 10, 0.648),
        ("resnet50", 4, 1, 1, 1.422),
        ("resnet50", 4, 2, 1, 0.989),
        ("bert_base", 2, 1, 10, 0.967),
        ("bert_base", 2, 1, 1, 3.962),
    ],
)
def test_plain_steps_take_what_was_measured(profile, size, each, rate, measured):
    """Measured with tests/cluster/steps.py: replays on emulated nodes, `wait_free`."""
    assert predicted(profile, size, each, rate) == pytest.approx(measured, rel=0.1)


@pytest.mark.parametrize(
    "profile, size, rate, method, measured",
    [
        ("resnet50", 2, 1, "bf16", 0.552),
        ("resnet50", 2, 1, "int8", 0.344),
        ("text", 4, 0.1, "local_sgd(every=8)", 0.0451),
        ("text", 4, 0.1, "local_sgd(every=16)", 0.0306),
        ("text", 4, 0.1, "local_sgd(every=16)+int8", 0.0204),
        ("text", 4, 0.1, "diloco(every=32)", 0.0222),
    ],
)
def test_methods_on_slow_networks_take_what_was_measured(profile, size, rate, method, measured):
    """Measured with tests/cluster/steps.py --methods; `text` alone 15.3 ms, not 12."""
    update = 0.0033 if profile == "text" else None
    assert predicted(profile, size, 1, rate, method, update) == pytest.approx(measured, rel=0.1)


def test_speeds_of_this_machine_are_those_of_the_codes_it_runs():
    fast = calibration.measure_speeds([*constants.COMPRESSORS, *constants.SYNCHRONIZERS], SMALL, 3)
    assert set(fast.methods) == {*constants.COMPRESSORS, *calibration.PERIODIC}
    assert all(0 < speed <= 1.001 * fast.copy for speed in fast.methods.values())
    for method in ("int8", "gossip"):
        assert fast.rate(method, 2) == pytest.approx(1e9 * fast.methods[method])
    both = 1 / fast.rate("local_sgd+top_k", 2)
    assert both == pytest.approx(1 / fast.rate("local_sgd", 2) + 1 / fast.rate("top_k", 2))


@pytest.mark.parametrize("size", [2, 3])
def test_a_dry_run_counts_what_a_rank_packs_in_a_step_and_nothing_else(monkeypatch, size):
    """The clock counts numbers that are encoded: all gradients, then the rank's share of means."""
    counts, encode = [], Int8.encode
    monkeypatch.setattr(
        Int8,
        "encode",
        lambda code, values, *rest: (counts.append(values.numel()), encode(code, values, *rest)),
    )
    monkeypatch.setattr(calibration.time, "thread_time", lambda: sum(counts))
    rank = calibration.DryRun(SMALL, size)
    assert rank.backward() == 0
    assert rank.backward(Int8()) == MATRICES + MATRICES // size


def test_the_last_tensors_of_a_long_model_stand_for_all(monkeypatch):
    monkeypatch.setattr(calibration, "SAMPLE_BYTES", 20_000)
    assert calibration.DryRun(SMALL, 2).nbytes == 64 + 20_000


def test_a_compressor_that_was_not_measured_is_judged_by_bf16():
    half = calibration.parse_speeds(str(constants.COMPRESSORS["bf16"].speed / 2), [], None, 4)
    for method in ("bf16", "int8", "gossip", "local_sgd+int8"):
        assert half.rate(method, 8) == pytest.approx(calibration.Speeds().rate(method, 8) / 2)


def test_where_cores_are_few_messages_slow_down_what_is_packed_beside_them():
    free = Link(0.0, BETA)
    layers = profiles.read("resnet50")
    found = [
        step_model.method_step(
            layers,
            method_spec.options("int8"),
            network.make_cluster(Machine(free, free, 0.0), 2, 1, network.Host(cores, 0.5 * BETA)),
            1e9,
            AHEAD,
        ).seconds
        for cores in (4, 1, 0.5)
    ]
    assert found == sorted(found) and found[0] < found[1] < found[2]
