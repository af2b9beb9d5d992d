"""The measured table in ranks: one reads, all obey; what is measured makes a valid table."""

import json
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

from mpitrain import config
from mpitrain.cli.tuning import machine, search
from mpitrain.collectives import TABLE
from mpitrain.collectives.machine import DEFAULT
from mpitrain.collectives.measured import measured
from mpitrain.comm import table, tuned_transports
from mpitrain.comm.communicator import Communicator
from mpitrain.errors import UsageError

pytestmark = pytest.mark.mpi(min_size=2)
ABOUT = {"when": "2026-01-31", "where": "here", "how": "a test"}
FREE = {"intra": [1e-6, 1e-10], "inter": [1e-5, 1e-9], "gamma": 1e-11, "adapters": 1}


def variables(path):
    return config.environment({"MPITRAIN_TABLE": str(path)})


def test_only_rank_0_reads_and_all_have_the_same(comm, tmp_path):
    path = tmp_path / "table.json"  # each rank has a tmp_path of its own: only rank 0's is written
    if comm.rank == 0:
        table.write(
            path,
            {
                "measured": ABOUT,
                "machine": FREE,
                "best": {"all_reduce": [[comm.size, comm.node_count, None, "torus"]]},
            },
        )
    found = table.shared(comm.mpi, variables(path))
    assert found.find("all_reduce", comm.size, comm.node_count, 5) == "torus"
    assert len(set(comm.all_gather_object(found))) == 1


@pytest.mark.parametrize(
    "change, reason",
    [
        ("nothing", None),
        ("released table", "does not say with which MPI library"),
        ("library", "verified with library='Other MPI 1.0', and this rank has library="),
        ("path", "verified with path='/other/libmpi.so', and this rank has path='/"),
        ("allocator", "verified with no PYTORCH_ALLOC_CONF, and this rank has PYTORCH_ALLOC_CONF="),
        ("link", "host staging, not the tuning table's CUDA-aware MPI: it was not verified"),
        ("variable", "MPICH_GPU_SUPPORT_ENABLED='1', and this rank has no MPICH_GPU_SUPPORT"),
    ],
)
def test_mpi_gets_device_pointers_only_in_the_setup_that_was_verified(
    comm, tmp_path, monkeypatch, capfd, change, reason
):
    monkeypatch.setenv("MPICH_GPU_SUPPORT_ENABLED", "1")
    released = Path(__file__).parents[1] / "pure/released/table.json"
    document = {**json.loads(released.read_text()), "aware": ["intra", "inter"]}
    if change == "link":
        document["aware"] = ["intra" if comm.node_count > 1 else "inter"]
    other = {"library": {"library": "Other MPI 1.0"}, "path": {"path": "/other/libmpi.so"}}
    if change != "released table":
        document["aware_with"] = table.mpi_setup() | other.get(change, {})
    table.write(tmp_path / "table.json", document)
    first = comm.size - 1 if change == "variable" else 0
    if change == "variable" and comm.rank == first:
        monkeypatch.delenv("MPICH_GPU_SUPPORT_ENABLED")
    if change == "allocator":
        monkeypatch.setenv("PYTORCH_ALLOC_CONF", "expandable_segments:True")
    found = table.shared(comm.mpi, variables(tmp_path / "table.json"))
    found = tuned_transports.for_job(found, comm)
    assert bool(found.aware) == (reason is None)
    assert found.best
    printed = capfd.readouterr().err
    assert reason in printed if reason and comm.rank == first else not printed


@pytest.mark.parametrize("change", ["nothing", "library", "allocator", "nodes"])
def test_cuda_ipc_gives_way_to_the_next_transport_aloud(comm, monkeypatch, capfd, change):
    document = {"measured": ABOUT, "machine": FREE, "best": {}, "aware": ["intra"], "mapped": True}
    setup = table.mpi_setup() | ({"library": "Other MPI 1.0"} if change == "library" else {})
    tuned = measured(document | {"gates": True, "aware_with": setup}, TABLE)
    nodes = tuple(range(comm.size)) if change == "nodes" else (0,) * comm.size
    monkeypatch.setattr(comm, "nodes", nodes)
    monkeypatch.setattr(comm, "node_count", len(set(nodes)))
    if change == "allocator":
        monkeypatch.setenv("PYTORCH_CUDA_ALLOC_CONF", "expandable_segments:True")

    found = tuned_transports.for_job(tuned, comm)

    is_dropped = change in ("allocator", "nodes")
    assert found.mapped != is_dropped and bool(found.aware) == (change == "nothing")
    assert found.gates == hasattr(comm.engine.runner, "library")
    was_told = "not the tuning table's CUDA IPC" in capfd.readouterr().err
    assert was_told == (is_dropped and comm.rank == 0)


def test_an_unfit_table_stops_every_rank(comm, tmp_path):
    with pytest.raises(UsageError, match="No such file"):
        table.shared(comm.mpi, variables(tmp_path / "none.json"))


def test_auto_takes_the_measured_algorithm_up_to_its_border(comm):
    found = measured(
        {
            "measured": ABOUT,
            "machine": FREE,
            "best": {
                "all_reduce": [
                    [comm.size, comm.node_count, 1000, "tree"],
                    [comm.size, comm.node_count, None, "library"],
                ]
            },
        },
        TABLE,
    )
    tuned = Communicator(comm.mpi, comm.engine, comm.nodes, timeout=30, measured=found)
    for slots in (False, True):
        assert tuned._choose("all_reduce", 1000, slots) == "tree"
        assert tuned._choose("all_reduce", 1001, slots) == "library"
    for count in (10, 1000):
        x = np.full(count, comm.rank + 1.0)
        tuned.all_reduce(x)
        assert (x == comm.size * (comm.size + 1) / 2).all()
    assert tuned.split(0)._choose("all_reduce", 8, False) == "tree"


@pytest.mark.many_ranks
def test_reproducible_sums_ignore_rows_without_a_fixed_order(comm):
    found = measured(
        {
            "measured": ABOUT,
            "machine": FREE,
            "best": {"all_reduce": [[comm.size, comm.node_count, None, "library"]]},
        },
        TABLE,
    )
    tuned = Communicator(
        comm.mpi, comm.engine, comm.nodes, timeout=30, reproducible=True, measured=found
    )
    name = tuned._choose("all_reduce", 1 << 20, False)
    assert TABLE["all_reduce"][name].reproducible


def test_what_is_measured_makes_a_valid_table(comm):
    said = []
    links, notes = machine.measure(comm, repeats=2)
    assert links.gamma > 0 and links.intra.alpha + links.intra.beta > 0
    assert bool(notes) == (comm.node_count == 1 or comm.local_size == 1)
    rows = search.best(comm, "all_reduce", [64, 4096], 6, links, said.append)
    found = measured(table.document(ABOUT, links, {"all_reduce": rows}), TABLE)
    assert found.find("all_reduce", comm.size, comm.node_count, 1 << 30) == rows[-1][3]
    assert len(said) == 2


def test_links_between_nodes_are_measured_where_there_are_nodes(comm):
    nodes = tuple(rank % 2 for rank in range(comm.size))
    two = Communicator(comm.mpi, comm.engine, nodes, timeout=30)
    links, notes = machine.measure(two, repeats=2)
    assert links.inter != DEFAULT.inter and links.inter.alpha + links.inter.beta > 0
    assert any("intra is the default" in note for note in notes) == (comm.size == 2)


def test_gamma_is_the_price_of_a_byte(comm, monkeypatch):
    ticks = iter(np.arange(100.0))
    monkeypatch.setattr(machine, "time", SimpleNamespace(perf_counter=lambda: next(ticks)))
    assert machine.addition(comm, 3) == pytest.approx(1 / 8 / machine.FOLDED)
