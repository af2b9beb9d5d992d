"""Every operation of a save, each going wrong in four ways: a sound checkpoint is always found.

What is swept is what both kinds of save run: prepare, write and commit of `shared` and `sharded`,
history, hint and pruning. The faults are made by a preloaded library (faults.c), before each system
call that changes something in the directory; "torn" is a kill after half of a write.
"""

import json
import os
import random
import shutil
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest
from checkpoint_damage import content
from listing import Lister

from mpitrain.checkpoint.format.layout import step_of
from mpitrain.checkpoint.storage.directory import Directory
from mpitrain.errors import CheckpointError

HERE = Path(__file__).resolve().parent
OLD, NEW = 7, 9
KINDS = ("kill", "torn", "enospc", "eio")
MODES = ("shared", "sharded")


class Victim:
    """The process of victim.py, with the faults preloaded."""

    def __init__(self, folder):
        library = str(folder / "faults.so")
        subprocess.run(
            ["cc", "-O1", "-shared", "-fPIC", "-o", library, str(HERE / "faults.c"), "-ldl"],
            check=True,
        )
        self.process = subprocess.Popen(
            [sys.executable, str(HERE / "victim.py"), json.dumps(sys.path)],
            env={**os.environ, "LD_PRELOAD": library},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    def save(self, directory, mode, size, step, keep=2, faults=None):
        """Save on `size` ranks; faults: rank -> environment. Return the exit codes."""
        cases = [
            {
                "directory": str(directory),
                "mode": mode,
                "rank": rank,
                "size": size,
                "step": step,
                "keep": keep,
                "environment": {"FAULT_DIR": str(directory), **(faults or {}).get(rank, {})},
            }
            for rank in range(size)
        ]
        self.process.stdin.write(json.dumps(cases) + "\n")
        self.process.stdin.flush()
        return json.loads(self.process.stdout.readline())

    def close(self):
        self.process.stdin.close()
        self.process.wait()
        self.process.stdout.close()


@pytest.fixture(scope="module")
def victim(tmp_path_factory):
    victim = Victim(tmp_path_factory.mktemp("victim"))
    yield victim
    victim.close()


@pytest.fixture(scope="module")
def lister():
    lister = Lister()
    yield lister
    lister.close()


def found(directory, lister):
    """Return the step of each checkpoint in the directory, None for one that does not verify."""
    steps = []
    for step, name in Directory(directory).checkpoints():
        try:
            held, _, _, datasets = content(os.path.join(directory, name), lister)
        except CheckpointError:
            steps.append(None)
            continue
        assert held == step == step_of(name)
        assert all(set(data) == {step} for *_, data in datasets.values())
        steps.append(step)
    return steps


def operations(victim, directory, mode, size, rank):
    """Return the log of a save of NEW in which nothing goes wrong, and its number of operations."""
    log = directory.parent / "log"
    log.unlink(missing_ok=True)
    assert (
        victim.save(directory, mode, size, NEW, faults={rank: {"FAULT_LOG": str(log)}})
        == [0] * size
    )
    return log.read_text().splitlines()


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("size, rank", [(1, 0), (2, 0), (2, 1)])
@pytest.mark.parametrize(
    "before", [[], [OLD - 2, OLD - 1, OLD], [OLD, NEW]], ids=["first", "pruning", "again"]
)
def test_a_sound_checkpoint_is_found_whatever_fails(
    tmp_path, victim, lister, kind, mode, size, rank, before
):
    start, work = tmp_path / "start", tmp_path / "work"
    start.mkdir()
    for step in before:
        assert victim.save(start, mode, size, step, keep=5) == [0] * size
    shutil.copytree(start, work)
    count = len(operations(victim, work, mode, size, rank))
    outcomes = Counter()
    for at in range(1, count + 1):
        shutil.rmtree(work)
        shutil.copytree(start, work)
        codes = victim.save(
            work, mode, size, NEW, faults={rank: {"FAULT_AT": str(at), "FAULT_KIND": kind}}
        )
        steps = found(work, lister)
        newest = steps[0] if steps else 0
        context = (kind, at, codes, steps, sorted(os.listdir(work)))
        assert None not in steps, context  # no half file under a final name
        assert newest in (NEW, max(before, default=0)), context
        if kind in ("kill", "torn"):
            assert codes[rank] == -9, context
        elif NEW not in before:
            saved = all(code == 0 for code in codes)
            assert newest == NEW or not saved, context  # what is called saved is there
            if not saved and newest != NEW:
                assert steps == before[::-1], context  # and nothing else was touched
        outcomes["new" if newest == NEW else "old"] += 1
        _check_that_it_goes_on(victim, lister, work, mode, size, context)
    print(
        f"{kind}, {mode}, {size} ranks, rank {rank}, {len(before)} before: {count} faults: "
        f"{dict(outcomes)}"
    )


def _check_that_it_goes_on(victim, lister, work, mode, size, context):
    """A later run sweeps what is left over, saves and prunes."""
    directory = Directory(work)
    os.unlink(directory.file(directory.prepare()))
    assert not [name for name in os.listdir(work) if name.startswith(".")], context
    assert victim.save(work, mode, size, NEW + 1) == [0] * size, context
    steps = found(work, lister)
    assert steps[0] == NEW + 1 and None not in steps and len(steps) <= 2, context


class Disk:
    """Names and bytes, as a log of operations makes them; what was synced, and what was not."""

    def __init__(self, root):
        self.files = {}  # inode -> bytes
        self.names = {}  # path -> inode, or None for a directory
        self.root = root
        for path in sorted(root.rglob("*")):
            self.names[str(path)] = None
            if path.is_file():
                self.names[str(path)] = len(self.files)
                self.files[len(self.files)] = path.read_bytes()
        self.synced = dict(self.files)  # inode -> bytes that survive
        self.pending = []  # name operations that may be lost, oldest first
        self.durable = dict(self.names)

    def apply(self, what, path, other, offset, data):
        if what in ("write", "length", "truncate"):
            inode = self.names[path]
            old = self.files[inode]
            if what == "write":
                new = old.ljust(offset, b"\0")
                new = new[:offset] + data + new[offset + len(data) :]
            else:
                new = old[:offset].ljust(offset, b"\0")
            self.files[inode] = new
        elif what == "sync" and self.names.get(path) is not None:
            self.synced[self.names[path]] = self.files[self.names[path]]
        elif what == "sync":
            kept = []
            for operation in self.pending:
                if os.path.dirname(operation[-1]) == path or path == str(self.root):
                    rename(self.durable, *operation)
                else:
                    kept.append(operation)
            self.pending = kept
        elif what != "close":
            operation = (what, path, other or path)
            if what == "create":
                inode = len(self.files)
                self.files[inode] = self.synced[inode] = b""
                operation = ("create", inode, path)
            rename(self.names, *operation)
            self.pending.append(operation)

    def states(self, chance):
        """Yield directories that the log so far may leave after a power failure."""
        names = dict(self.durable)
        for kept in range(len(self.pending) + 1):
            if kept:
                rename(names, *self.pending[kept - 1])
            yield names, self.synced  # everything unsynced is lost
            mixed = {
                inode: self.files[inode] if chance.random() < 0.5 else self.synced[inode]
                for inode in self.files
            }
            yield names, mixed  # some of it is not
            torn = {
                inode: _torn(self.synced[inode], self.files[inode], chance) for inode in self.files
            }
            yield names, torn  # or it is in parts


def rename(names, what, source, target):
    """Do one operation on names, for a directory with all that is below it."""
    if what == "create":
        names[target] = source
    elif what == "mkdir":
        names[target] = None
    elif what in ("unlink", "rmdir"):
        names.pop(target, None)
    else:
        moved = _taken(names, source)
        replaced = _taken(names, target)
        names.update({target + rest: inode for rest, inode in moved.items()})
        if what == "exchange":
            names.update({source + rest: inode for rest, inode in replaced.items()})


def _taken(names, path):
    return {
        name[len(path) :]: names.pop(name)
        for name in list(names)
        if name == path or name.startswith(path + "/")
    }


def _torn(old, new, chance):
    """Return `new` with some of its 512-byte sectors as they were in `old`."""
    length = len(new) if chance.random() < 0.5 else len(old)
    sectors = []
    for at in range(0, length, 512):
        source = new if chance.random() < 0.5 else old
        sectors.append(source[at : at + 512].ljust(min(512, length - at), b"\0"))
    return b"".join(sectors)


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("size", [1, 2])
@pytest.mark.parametrize("before", [[], [OLD - 2, OLD - 1, OLD]], ids=["first", "pruning"])
def test_a_power_failure_at_any_moment_leaves_a_sound_checkpoint(
    tmp_path, victim, lister, mode, size, before
):
    """Replays the log of a save: writes that were not synced are lost, or some, or half of each."""
    work, lost = tmp_path / "work", tmp_path / "lost" / "work"
    work.mkdir()
    for step in before:
        assert victim.save(work, mode, size, step, keep=5) == [0] * size
    disk, chance, checked = Disk(work), random.Random(3), Counter()
    log = tmp_path / "log"
    assert (
        victim.save(
            work, mode, size, NEW, faults={rank: {"FAULT_LOG": str(log)} for rank in range(size)}
        )
        == [0] * size
    )
    lines = log.read_text().splitlines()
    committed = False
    for line in lines:
        what, path, other, offset, data = line.split("\t")
        disk.apply(what, path, other, int(offset), bytes.fromhex(data))
        if what == "sync" and path == str(work):
            committed = True  # from here on it was told that the new one is safe
        for names, held in disk.states(chance):
            shutil.rmtree(lost.parent, ignore_errors=True)
            lost.mkdir(parents=True)
            for name, inode in sorted(names.items()):
                target = lost / os.path.relpath(name, work)
                if inode is None:
                    target.mkdir(parents=True, exist_ok=True)
                elif target.parent.is_dir():
                    target.write_bytes(held[inode])
            steps = found(lost, lister)
            sound = [step for step in steps if step]
            newest = sound[0] if sound else 0
            assert newest in (NEW, max(before, default=0)), (line[:200], steps)
            if committed:
                assert newest == NEW, (line[:200], steps)
            checked["new" if newest == NEW else "old"] += 1
    print(
        f"{mode}, {size} ranks, {len(before)} before: {len(lines)} operations, "
        f"{sum(checked.values())} states: {dict(checked)}"
    )
