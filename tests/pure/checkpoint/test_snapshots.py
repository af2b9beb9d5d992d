"""Node-local snapshots, on ranks that are threads. A node is a directory of its own."""

import atexit
import contextlib
import errno
import json
import os
import random
import shutil
from pathlib import Path

import h5py
import pytest
import torch
from checkpoint_runs import flip, offset_of, small_blocks, steps_in  # noqa: F401

from mpitrain.checkpoint import Checkpoints
from mpitrain.checkpoint.format import hdf5
from mpitrain.checkpoint.reading.verify import read_back
from mpitrain.checkpoint.snapshots import blocks
from mpitrain.checkpoint.storage import files
from mpitrain.comm import threaded
from mpitrain.errors import SaveFailed, UsageError
from mpitrain.runtime import attempts, cleanup, launch
from mpitrain.runtime.preemption import outcome
from mpitrain.runtime.preemption.ending import Ending
from mpitrain.runtime.preemption.signals import polling


class Killed(Exception):
    """Ends the ranks without a `close`."""


@pytest.fixture(autouse=True)
def at_exit(monkeypatch):
    """Return the exit handlers instead of running them, and use short messages."""
    handlers = []
    monkeypatch.setattr(atexit, "register", handlers.append)
    monkeypatch.setattr(blocks, "PIECE", 4096)
    return handlers


def values(step, rank):
    """Return the weight, the rank's own state and its generator's seed at `step`."""
    return torch.arange(600.0).view(20, 30) + step, [step] * (3 + rank), 100 * step + rank


class Rank:
    def __init__(self, comm, checkpoints):
        self.comm, self.checkpoints, self.generator = comm, checkpoints, random.Random()
        self.model, self.own = torch.nn.Linear(30, 20, bias=False), {}
        self.parts = {"model": self.model, "state": {"own": self.own}}
        self.parts["optimizer"] = torch.optim.SGD(self.model.parameters())
        checkpoints.add_stream("noise", self.generator)

    def write(self, step, method="snapshot"):
        self.model.weight.data, self.own["seen"], seed = values(step, self.comm.rank)
        self.generator.seed(seed)
        return getattr(self.checkpoints, method)(step, **self.parts)

    def load(self, same_size=True):
        """Load, compare with what was written, and return the step."""
        if step := self.checkpoints.load(**self.parts):
            weight, seen, seed = values(step, self.comm.rank)
            assert torch.equal(self.model.weight, weight)
            assert self.own["seen"] == (seen if same_size else values(step, 0)[1])
            assert self.generator.random() == random.Random(seed).random()
        return step


class Cluster:
    def __init__(self, path):
        self.path, self.shared = path, path / "shared"

    def run(self, hosts, program, killed=True):
        """Run program(Rank) with rank r on the node hosts[r]; return the ranks' results."""
        results = {}

        def main(comm):
            local = self.path / hosts[comm.rank]
            with Checkpoints(self.shared, comm=comm, local=local) as checkpoints:
                results[comm.rank] = program(Rank(comm, checkpoints))
                comm.barrier()
                if killed:
                    raise Killed

        nodes = [list(dict.fromkeys(hosts)).index(host) for host in hosts]
        try:
            threaded.run(len(hosts), main, nodes=nodes, turns=True)
        except Killed:
            pass
        return [results.get(rank) for rank in range(len(hosts))]

    def write(self, hosts, *steps, saved=(), killed=True):
        def program(rank):
            return [rank.write(step, "save" if step in saved else "snapshot") for step in steps]

        return self.run(hosts, program, killed)

    def load(self, hosts, same_size=True):
        (step,) = set(self.run(hosts, lambda rank: rank.load(same_size)))
        return step

    def files(self, host):
        return sorted((self.path / host).glob("*/step-*"))

    def last_load(self):
        events = map(json.loads, (self.shared / "history.jsonl").read_text().splitlines())
        return [event for event in events if event["event"] == "loaded"][-1]


@pytest.fixture
def cluster(tmp_path):
    return Cluster(tmp_path)


def test_a_snapshot_is_a_checkpoint_and_a_node_keeps_two(cluster, monkeypatch):
    created, create = [], hdf5.create
    monkeypatch.setattr(hdf5, "create", lambda *given: created.append(1) or create(*given))
    monkeypatch.setattr(files, "sync", lambda _: pytest.fail("a snapshot is not synced"))
    paths = cluster.write("aaa", 8, 9, 10, 11)[1]
    assert list(map(str, cluster.files("a"))) == paths[2:] and len(created) == 2
    assert cluster.files("a")[0].parent.stat().st_mode & 0o777 == 0o700
    read_back(paths[3])
    with h5py.File(paths[3]) as file:
        assert file.attrs["step"] == 11
        assert (file["model/weight"][()] == values(11, 0)[0].numpy()).all()
    assert steps_in(cluster.shared) == []


@pytest.mark.parametrize(
    "after", ["xbbbc", "bc", *(pytest.param(x, marks=pytest.mark.long) for x in ("aaxcc", "cab"))]
)
def test_one_lost_node_is_replaced_from_the_copies_of_the_others(cluster, caplog, after):
    cluster.write("aabcc", 1, 2)
    assert cluster.load(after, same_size=len(after) == 5) == 2
    assert "loaded step 2 from the snapshot" in caplog.text
    assert cluster.last_load()["source"] == "snapshot"


@pytest.mark.long
def test_the_loss_of_a_node_and_its_partner_falls_back_to_the_checkpoint(cluster, caplog):
    cluster.write("abc", 1, 2, saved=[1])
    assert cluster.load("axy") == 1
    assert "loaded step 1 from the shared checkpoint" in caplog.text
    assert "step 2: a part of /rng/torch_cpu is on no node" in cluster.last_load()["why"]


def test_a_damaged_copy_is_replaced_and_a_damaged_snapshot_skipped(cluster):
    cluster.write("ab", 1, 2)

    def damage(host):
        path = cluster.files(host)[-1]
        flip(path, offset_of(path, "/model/weight") + 1000)

    damage("a")
    assert cluster.load("ab") == 2
    damage("a"), damage("b")
    assert cluster.load("ab") == 1
    assert "do not match their checksum" in cluster.last_load()["why"]


def test_a_newer_checkpoint_wins_and_a_damaged_one_does_not(cluster):
    path = cluster.write("a", 1, 2, saved=[2])[0][1]
    assert cluster.load("a") == 2
    flip(path, offset_of(path, "/model/weight"))
    assert cluster.run("a", Rank.load, killed=False) == [1]
    assert steps_in(cluster.shared) == [1, 2]  # the damaged one is no reason to drop the snapshot


def test_blocks_that_a_load_has_fetched_do_not_enter_a_later_snapshot(cluster):
    def program(rank):
        comm, path = rank.comm, Path(rank.write(1))
        if comm.rank == 2:
            path.unlink()
        moved = comm.split(0, key=(comm.rank + 1) % 3)  # each node lacks the rows of its new rank
        with (
            contextlib.suppress(Killed),
            Checkpoints(cluster.shared, comm=moved, local=path.parents[1]) as other,
        ):
            assert Rank(moved, other).load() == 1
            raise Killed
        rank.write(2)
        with h5py.File(rank.write(3), locking=False) as file:  # the file of step 1, overwritten
            assert file.attrs["step"] == 3

    cluster.run("abc", program, killed=False)
    assert cluster.load("xxx") == 3


@pytest.mark.parametrize("call", ["write_at", "rename"])
def test_a_kill_in_a_snapshot_leaves_the_one_before(cluster, monkeypatch, call):
    class Kill(BaseException):
        pass

    def program(rank):
        rank.write(1), rank.write(2), rank.comm.barrier()
        patch.setattr(files, call, kill)
        rank.write(3)

    original = getattr(files, call)

    def kill(*arguments):
        original(*arguments)
        raise Kill

    with monkeypatch.context() as patch, pytest.raises(Kill):
        cluster.run("ab", program)
    assert cluster.load("xb") == 2


@pytest.mark.parametrize("full, step", [("b", 4), ("bc", 1)])
@pytest.mark.long
def test_a_full_node_warns_once_and_loses_nothing(cluster, monkeypatch, caplog, full, step):
    def write_at(descriptor, *arguments, original=files.write_at):
        if os.readlink(f"/proc/self/fd/{descriptor}").split("/")[-3] in full:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        original(descriptor, *arguments)

    def program(rank):
        rank.write(1), rank.comm.barrier()
        monkeypatch.setattr(files, "write_at", write_at)
        return [rank.write(step) for step in (2, 3, 4)]

    assert cluster.run("abc", program)[1] == [None] * 3
    assert caplog.text.count("no space left on device") == 1
    assert cluster.load("abc") == step
    assert steps_in(cluster.shared) == [4] * (step == 4)  # for the node that has no room for it


@pytest.mark.parametrize("removed", ["", "step-00000001.h5"])
def test_no_snapshot_is_loaded_after_the_user_has_begun_anew(cluster, removed):
    cluster.write("a", 1, 2, saved=[1])
    files.remove(cluster.shared / removed)
    assert cluster.load("a") == 0


def test_a_snapshot_is_outdated_once_the_run_has_gone_on_elsewhere(cluster):
    cluster.write("a", 9)
    cluster.write("b", 3)
    assert cluster.load("a") == 0


@pytest.mark.long
def test_nodes_that_share_the_local_directory_do_not_mix(cluster):
    for host in "abc":
        (cluster.path / host).symlink_to(cluster.path)
    cluster.write("abc", 1, 2, 3)
    assert len(cluster.files("a")) == 6
    assert cluster.load("abc") == 3


@pytest.mark.long
def test_close_saves_a_newer_snapshot_and_removes_all(cluster):
    cluster.write("abcd", 1, 2, saved=[1])
    assert cluster.run("xbcd", Rank.load, killed=False) == [2] * 4
    assert not any(os.listdir(cluster.path / host) for host in "xbcd")
    assert steps_in(cluster.shared) == [1, 2]
    assert cluster.load("yyyy") == 2


@pytest.mark.long
def test_snapshots_stay_if_close_cannot_save_them(cluster, monkeypatch):
    def sync(_):
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    with monkeypatch.context() as patch, pytest.raises(SaveFailed, match="input/output error"):
        patch.setattr(files, "sync", sync)
        cluster.write("ab", 1, killed=False)
    assert cluster.load("ab") == 1 and steps_in(cluster.shared) == []


def test_the_next_job_takes_over_unsaved_snapshots_on_every_node(cluster, monkeypatch):
    def sync(_):
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    monkeypatch.setattr(launch, "launched", lambda: str(cluster.path))
    monkeypatch.setattr(launch, "job_id", lambda: "first")
    with monkeypatch.context() as patch, pytest.raises(SaveFailed, match="step 1 is kept"):
        patch.setattr(files, "sync", sync)
        cluster.write("abc", 1, killed=False)
    cleanup.remove_snapshots(cluster.path, "first")
    monkeypatch.setattr(launch, "job_id", lambda: "other")
    Checkpoints(cluster.path / "another run", local=cluster.path / "a").close()
    assert cluster.load("abc") == 1  # and is killed
    cleanup.remove_snapshots(cluster.path, "other")
    monkeypatch.setattr(launch, "job_id", lambda: "last")
    assert cluster.run("abc", Rank.load, killed=False) == [1] * 3
    assert steps_in(cluster.shared) == [1] and not list(cluster.path.glob("[abc]/*"))


@pytest.mark.parametrize("nodes", [[0, 0, 0], [0, 1, 2]])
@pytest.mark.long
def test_an_exit_without_close_saves_and_removes_them_too(cluster, at_exit, nodes):
    def program(comm):
        local = cluster.path / "local" / str(comm.node)
        Rank(comm, Checkpoints(cluster.shared, comm=comm, local=local)).write(5)

    threaded.run(3, program, nodes=nodes)
    for handler in at_exit:
        if handler.__name__ == "_at_exit":
            handler()
    assert not list(cluster.path.glob("local/*/*"))
    assert cluster.load("xxx") == 5


@pytest.mark.parametrize("code, kept", [(0, 0), (75, 0), (1, 1), ("diverged", 1)])
def test_only_a_failing_exit_keeps_them(cluster, code, kept):
    with pytest.raises(SystemExit), Checkpoints(cluster.shared, local=cluster.path / "a") as opened:
        opened.snapshot(1, extra={})
        raise SystemExit(code)
    assert len(cluster.files("a")) == kept and len(steps_in(cluster.shared)) == 1 - kept


def test_close_in_a_finally_block_does_not_wait_for_the_other_ranks(cluster):
    def program(comm):
        checkpoints = Checkpoints(cluster.shared, comm=comm, local=cluster.path / "a")
        checkpoints.snapshot(1, extra={})
        try:
            if comm.rank == 1:
                raise Killed
            comm.barrier()
        finally:
            checkpoints.close()

    with pytest.raises(Killed):
        threaded.run(3, program)
    assert len(cluster.files("a")) == 1 and steps_in(cluster.shared) == []


def test_a_run_inside_an_exception_handler_ends_with_a_checkpoint(cluster):
    try:
        raise MemoryError
    except MemoryError:
        with Checkpoints(cluster.shared, local=cluster.path / "a") as checkpoints:
            checkpoints.snapshot(1, extra={})
    assert cluster.files("a") == [] and steps_in(cluster.shared) == [1]


def test_a_superseded_attempt_changes_no_snapshot(cluster, monkeypatch):
    old, new = (attempts.Attempt(str(cluster.path), f"id{number}", number) for number in (0, 1))
    old.make_current()
    monkeypatch.setattr(launch, "attempt", lambda *_: old)
    woken = Checkpoints(cluster.shared, local=cluster.path / "a")
    woken.snapshot(1, extra={})
    new.make_current()
    monkeypatch.setattr(launch, "attempt", lambda *_: new)
    cluster.write("a", 2, 3)
    before = cluster.files("a")
    monkeypatch.setattr(launch, "attempt", lambda *_: old)
    with pytest.raises(SaveFailed, match="refusing to take a snapshot of step 4"):
        woken.snapshot(4, extra={})
    woken.close()
    assert cluster.files("a") == before and steps_in(cluster.shared) == []


def test_a_snapshot_is_not_a_saved_step_for_a_requeue(cluster, monkeypatch):
    monkeypatch.setenv("MPITRAIN_RUN_DIR", str(cluster.path))
    monkeypatch.setattr(polling, "active", polling.active)
    cluster.write("a", 1, 2, saved=[1])
    cluster.run("a", lambda rank: Ending(rank.comm, first=rank.load(), signals=False))
    assert cluster.last_load()["source"] == "snapshot"
    assert outcome.read_saved(cluster.path)[0] == 1


def test_bad_arguments_are_refused_on_all_ranks(cluster):
    with pytest.raises(UsageError, match="give Checkpoints local="):
        Checkpoints(cluster.shared).snapshot(1)
    with pytest.raises(UsageError, match="local=True: give a directory"):
        Checkpoints(cluster.shared, local=True)
    (cluster.path / "b").touch()

    def program(comm):
        with pytest.raises(UsageError, match="rank 1 of 2: local=.*/b' cannot be used on"):
            Checkpoints(cluster.shared, comm=comm, local=cluster.path / "ab"[comm.rank])

    threaded.run(2, program, nodes=[0, 1])


def test_a_planted_link_is_not_followed(cluster):
    cluster.write("a", 1)
    private, other = cluster.files("a")[0].parent, cluster.path / "other"
    shutil.move(private, other)
    private.symlink_to(other)
    with pytest.raises(UsageError, match="not a private directory"):
        cluster.load("a")
    assert len(list(other.glob("step-*"))) == 1


@pytest.mark.parametrize("saved", [(4, 20), (4, 20, 8), (20,)])
def test_a_run_that_was_set_back_resumes_what_it_wrote_last(tmp_path, saved):
    Cluster(tmp_path).write("ab", 4, 20, 25, 8, saved=saved)
    assert Cluster(tmp_path).load("ab") == 8


def test_parameters_of_each_rank_survive_the_loss_of_a_node(tmp_path):
    def write(rank):
        rank.model.weight.data.fill_(rank.comm.rank)
        rank.checkpoints.snapshot(1, model=rank.model)

    def load(rank):
        rank.checkpoints.load(model=rank.model)
        return rank.model.weight.unique().tolist()

    Cluster(tmp_path).run("abc", write)
    assert Cluster(tmp_path).run("cda", load) == [[0], [1], [2]]
