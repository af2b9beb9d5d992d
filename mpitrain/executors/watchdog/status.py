"""Status pages: what each rank is doing, in a file that outlives it.

A page is a small mapped file in node-local memory. The rank writes it once a second; anybody on the
node reads it, also after the rank was killed or stopped, for the memory is the node's and not the
process's. One rank of a node copies the node's pages for the other nodes: see `monitor`.

    offset   bytes   what
    0        8       version: odd while the page is being written, little-endian
    8        8       length of the text
    16       ...     JSON: run, rank, host, processes, pid, time, step, doing, at, busy, waits,
                     awaits, call, idle, stalled, asked, lanes, steps; a copy adds fate, interval

A reader takes the text if the version is even and the same before and after. It is not a log: it
holds the present only. `watch` fills it; the launcher and `mpitrain jobs why` read it.
"""

import contextlib
import errno
import functools
import json
import mmap
import os
import struct

from mpitrain.utils import filesystem, processes
from mpitrain.utils.node_state import make_private, page_directory, token_of  # noqa: F401

SIZE = 16384  # bytes of a page: ten lanes, and the last calls of each
HEAD = struct.Struct("<QQ")
OVERDUE = 3.0  # seconds after which a page should have been written again


def page_path(directory, rank):
    """Return the path of a rank's page."""
    return os.path.join(directory, f"rank-{rank:05d}.page")


class Page:
    """The page of this rank: owns the mapping and, until `close`, the file."""

    def __init__(self, path):
        make_private(os.path.dirname(path))
        self.path = path
        self._version = 0
        fd = filesystem.open_regular(path, os.O_RDWR | os.O_CREAT | os.O_TRUNC, 0o600)
        try:
            os.posix_fallocate(fd, 0, SIZE)  # a full /dev/shm is an error here, not a SIGBUS later
            self._map = mmap.mmap(fd, SIZE)
        finally:
            os.close(fd)

    def write(self, content):
        """Replace the page by `content`, a dict of JSON values; what does not fit is left out."""
        text = json.dumps(content).encode()
        if len(text) > SIZE - HEAD.size:
            lanes = [{**lane, "last": {}} for lane in content["lanes"]]
            text = json.dumps({**content, "lanes": lanes}).encode()
        if len(text) > SIZE - HEAD.size:
            text = json.dumps({**content, "lanes": []}).encode()
        self._version += 1
        HEAD.pack_into(self._map, 0, self._version, 0)
        self._map[HEAD.size:HEAD.size + len(text)] = text
        self._version += 1
        HEAD.pack_into(self._map, 0, self._version, len(text))

    def close(self):
        """Unmap the page and remove its file; the last rank of the node removes the directory."""
        self._map.close()
        for remove, path in ((os.unlink, self.path), (os.rmdir, os.path.dirname(self.path))):
            try:
                remove(path)
            except OSError:
                pass  # others' pages are still there, or somebody has tidied up


def publish_page(path, content):
    """Write a page for other nodes to read, atomically."""
    text = json.dumps(content).encode()
    filesystem.replace_file(path, HEAD.pack(2, len(text)) + text)


def read_page(path):
    """Return a page's content, or None if there is none, or none whole after a few looks."""
    for _ in range(5):
        try:
            with open(filesystem.open_regular(path, os.O_RDONLY), "rb", buffering=0) as file:
                data = file.read(SIZE)
                file.seek(0)
                after = file.read(HEAD.size)
        except OSError as error:
            if error.errno == errno.ESTALE:  # another node has just replaced it
                continue
            return None
        if len(data) < HEAD.size:
            return None
        version, length = HEAD.unpack_from(data)
        if version % 2 == 0 and length and data.startswith(after):
            try:
                return json.loads(data[HEAD.size:HEAD.size + length])
            except (ValueError, RecursionError):
                continue  # caught between two writes
    return None


def read_pages(directory, run=None):
    """Return {rank: content} of the pages that lie in `directory`; of `run`, if it is given.

    An earlier run that was killed leaves its pages where those of the next one lie.
    """
    pages, names = {}, ()
    with contextlib.suppress(OSError):  # there is none, or its last rank has just removed it
        names = sorted(os.listdir(directory)) if filesystem.is_directory(directory) else ()
    for name in names:
        if name.startswith("rank-") and name.endswith(".page"):
            content = read_page(os.path.join(directory, name))
            numbered = isinstance(content, dict) and isinstance(content.get("rank"), int)
            if numbered and run in (None, content.get("run")):
                pages[content["rank"]] = content
    return pages


@functools.cache
def process_space():
    """Return a name of the ranks that know processes by the same numbers; '' if nobody can say.

    They run on one kernel and in one PID namespace: containers may have each their own.
    """
    try:
        with open("/proc/sys/kernel/random/boot_id") as file:
            return f"{file.read().strip()} {os.readlink('/proc/self/ns/pid')}"
    except OSError:
        return ""


def fate(page):
    """Say what became of a page's process: gone, stopped, or '' if it runs or is not to be seen."""
    if "fate" in page:  # a copy: its own node has looked
        return page["fate"]
    if not page.get("processes") or page["processes"] != process_space():
        return ""
    try:
        state = processes.read_stat(page["pid"]).state
    except OSError:
        return "gone"
    return {"Z": "gone", "X": "gone", "T": "stopped", "t": "stopped"}.get(state, "")


def is_page(content):
    """Say whether `content`, read from a shared directory, has the fields that `describe` needs."""
    kinds = {"rank": int, "host": str, "pid": int, "time": (int, float), "doing": str}
    return all(isinstance(content.get(name), kind) for name, kind in kinds.items())


def is_overdue(page, now):
    """Say whether a newer page, or a newer copy of it, should exist by `now`."""
    return now - page["time"] > OVERDUE + page.get("interval", 0)


def describe(page, now):
    """Say in one line what a page tells, `now` in seconds since the epoch."""
    age = now - page["time"]
    parts = [f"rank {page['rank']} on {page['host']} (pid {page['pid']})"]
    if page.get("step") is not None:
        parts.append(f"step {page['step']}")
    parts.append(page["doing"])
    if page.get("at"):
        parts.append(f"at {page['at']}")
    if is_overdue(page, now):
        parts.append(f"not heard of for {age:.0f} s")
    elif age > OVERDUE:
        parts.append(f"as of {age:.0f} s ago")
    return ", ".join(parts)
