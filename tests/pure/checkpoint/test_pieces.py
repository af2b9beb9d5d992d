"""State that a node's ranks divide, on ranks that are threads."""

import atexit
import contextlib
import errno
import os
import shutil
from types import SimpleNamespace

import h5py
import pytest
import torch
from checkpoint_runs import small_blocks  # noqa: F401
from divided_state import WHOLE, Method, Optimizer, Run

from mpitrain.checkpoint import Checkpoints
from mpitrain.checkpoint.storage import files
from mpitrain.checkpoint.writing import collective, job, output, shared
from mpitrain.comm import threaded
from mpitrain.comm.alone import Alone
from mpitrain.errors import SaveFailed, Unreadable, UsageError

UNEVEN = (0, 1, 0, 1, 0)  # the node of each rank


class Killed(Exception):
    """Ends the ranks without a `close`, which would save the snapshot."""


def on(nodes, program):
    return threaded.run(len(nodes), program, nodes=nodes, turns=True)


def save(path, nodes, run_of=Run, blocking=True, **options):
    def program(comm):
        with Checkpoints(path, comm=comm, **options) as checkpoints:
            return checkpoints.save(1, **run_of(comm).parts, blocking=blocking)

    return on(nodes, program)[0]


def load(path, nodes, as_list=False):
    def program(comm):
        run = Run(comm, is_trained=False, as_list=as_list)
        assert Checkpoints(path, comm=comm).load(**run.parts) == 1
        run.check()
        return run

    return on(nodes, program)


def contents(path):
    """Return type, shape and bytes of the datasets, but those that differ between any two saves."""
    found = {}

    def add(name, item):
        if isinstance(item, h5py.Dataset) and not name.startswith(("integrity", "rng")):
            with open(path, "rb") as raw:
                raw.seek(item.id.get_offset() or 0)
                found[name] = item.attrs["dtype"], item.shape, raw.read(item.id.get_storage_size())

    with h5py.File(path) as file:
        file.visititems(add)
    del found["documents/provenance"]
    return found


def with_whole_tensors(comm):
    run = Run(comm)
    run.optimizer.must_keep = False
    run.optimizer.keeping_pieces = run.method.keeping_pieces = contextlib.nullcontext
    return run


@pytest.mark.parametrize("coherent", [True, False])
@pytest.mark.parametrize("nodes", [(0,), UNEVEN, (0, 1, 1)])
def test_pieces_give_the_file_of_whole_tensors(tmp_path, nodes, coherent):
    found = contents(save(tmp_path / "pieces", nodes, coherent=coherent))
    assert found == contents(save(tmp_path / "whole", nodes, with_whole_tensors))
    weight = found["communication/method/kept/momentum/weight"]
    assert weight[2] == WHOLE["weight"].numpy().tobytes()


@pytest.mark.parametrize("options", [{"mode": "sharded"}, {"blocking": False, "coherent": True}])
def test_pieces_load_on_other_nodes(tmp_path, options):
    save(tmp_path, (0, 1, 1), **options)
    load(tmp_path, UNEVEN)


def test_the_collective_mode_gets_the_pieces_before_it_writes(tmp_path, monkeypatch):
    def write(task, offsets, data_at, comm):
        if comm.rank == 0:  # in MPI-IO the others may wait for a rank that asks for nothing yet
            comm.barrier()
        report = shared.write(task, offsets, data_at)
        if comm.rank:
            comm.barrier()
        return report

    monkeypatch.setattr(collective, "refuse", lambda comm: None)
    monkeypatch.setattr(collective, "write", write)
    save(tmp_path, (0, 0, 0), mode="collective", coherent=True)
    load(tmp_path, (0, 0))


def test_a_member_of_a_list_keeps_its_pieces(tmp_path):
    save(tmp_path, (0, 0, 0), lambda comm: Run(comm, as_list=True))
    load(tmp_path, (0, 0), as_list=True)


def test_an_optimizer_in_state_saves_whole_tensors_and_loads_its_piece(tmp_path):
    class InState(Optimizer):
        def full_state_dict(self):
            return {"mpitrain": {"method": self.method()}}

        def load_state_dict(self, state):
            self.load_method(state["mpitrain"]["method"])

    def program(comm):
        old, new = (InState(comm, [torch.ones(1)], is_trained) for is_trained in (True, False))
        old.must_keep = False
        Checkpoints(tmp_path, comm=comm).save(1, state={"optimizer": old})
        Checkpoints(tmp_path, comm=comm).load(state={"optimizer": new})
        new.check()

    on((0, 0, 0), program)


@pytest.mark.parametrize("coherent", [True, False])
def test_pieces_stay_on_their_node_and_are_sent_in_short_messages(tmp_path, monkeypatch, coherent):
    messages, send = [], threaded.Channel.all_to_all_v

    def record(channel, flat, sent, received, what):
        messages.extend((channel.comm.rank, to, n) for to, n in enumerate(sent) if n)
        return send(channel, flat, sent, received, what)

    monkeypatch.setattr(threaded.Channel, "all_to_all_v", record)
    nodes = 0, 0, 0, 1, 1
    save(tmp_path, nodes, coherent=coherent)
    assert {nodes[sender] == nodes[to] for sender, to, _ in messages} == {True}
    assert max(nbytes for *_, nbytes in messages) == 4 * 256


def test_a_comm_without_thread_safety_is_used_by_the_callers_thread_only(tmp_path, monkeypatch):
    counts, share = set(), output.share
    monkeypatch.setattr(output, "PIECE", 256)
    monkeypatch.setattr(files, "open_direct", lambda path: os.open(path, os.O_WRONLY))
    monkeypatch.setattr(output, "share", lambda *args: counts.add(args[2]) or share(*args))
    save(tmp_path, (0, 0, 0))
    assert counts == {1}


def test_the_nodes_of_the_comm_need_not_be_those_of_the_method(tmp_path):
    def run_of(comm):
        rank, size = [(0, 2), (0, 3), (1, 2), (1, 3), (2, 3)][comm.rank]
        return Run(SimpleNamespace(local_rank=rank, local_size=size))

    for name, nodes in {"one": (0,) * 5, "each": tuple(range(5))}.items():
        save(tmp_path / name, nodes, run_of)
        load(tmp_path / name, (0,))


def test_a_comm_that_lacks_pieces_is_refused_unless_the_method_knows_its_ranks(tmp_path):
    method = Method(SimpleNamespace(local_rank=0, local_size=2))
    checkpoints = Checkpoints(tmp_path, comm="self")
    with pytest.raises(UsageError, match="half is divided .* 1 ranks that save it lack some"):
        checkpoints.save(1, state={"method": method})
    assert not list(tmp_path.glob("step-*"))
    method.ranks = 2
    checkpoints.save(1, state={"method": method})
    checkpoints.load(state={"method": (loaded := Method(Alone(), is_trained=False))})
    loaded.check()


def test_a_rank_that_cannot_write_still_sends_its_pieces(tmp_path, monkeypatch):
    write = job.write_spans

    def fail_on_rank_1(path, task, *args):
        if task.rank == 1:
            raise OSError(errno.ENOSPC, "No space left on device")
        return write(path, task, *args)

    monkeypatch.setattr(job, "write_spans", fail_on_rank_1)
    with pytest.raises(SaveFailed, match="rank 1 of 3: no space left"):
        save(tmp_path, (0, 0, 0))


def test_a_failed_read_of_a_piece_is_not_damage(tmp_path, monkeypatch):
    def fail(*_):
        raise OSError(errno.EIO, "Input/output error")

    class Failing(Method):
        def load_state_dict(self, state):
            monkeypatch.setattr(files, "read_at", fail)
            self.load_method(state)

    save(tmp_path, (0,))
    with pytest.raises(Unreadable, match="may be intact: input/output error"):
        Checkpoints(tmp_path, comm="self").load(state={"method": Failing(Alone())})


def test_a_stored_tensor_cannot_be_read_after_the_load(tmp_path):
    save(tmp_path, (0,))
    (run,) = load(tmp_path, (0,))
    with pytest.raises(UsageError, match="after the load has returned"):
        run.method.stored["weight"].whole()


def test_a_snapshot_of_pieces_survives_a_lost_node_and_another_layout(tmp_path, monkeypatch):
    monkeypatch.setattr(atexit, "register", lambda _: None)

    def run_on(hosts, program):
        def main(comm):
            path, local = tmp_path / "shared", tmp_path / hosts[comm.rank]
            with contextlib.suppress(Killed), Checkpoints(path, comm=comm, local=local) as each:
                program(comm, each)
                comm.barrier()
                raise Killed

        on([sorted(set(hosts)).index(host) for host in hosts], main)

    def resume(comm, checkpoints):
        run = Run(comm, is_trained=False)
        assert checkpoints.load(**run.parts) == 2
        run.check()

    run_on("ababa", lambda comm, each: [each.snapshot(k, **Run(comm).parts) for k in (1, 2)])
    shutil.rmtree(tmp_path / "a")
    run_on("bccc", resume)
    assert not list((tmp_path / "shared").glob("step-*"))
