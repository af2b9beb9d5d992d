"""`--exclude FILE`: the nodes to avoid, written by `mpitrain preflight`, the launcher or by hand.

The file has one name per line, such as node7 or node[12-15], and comments after #. It may also
have a heading, and several names in a line.
"""

import os
import re
from collections.abc import Sequence

from mpitrain.cli.launcher import layout
from mpitrain.errors import UsageError
from mpitrain.utils import filesystem, textfile

NODE = re.compile(r"[A-Za-z0-9][\w.-]*(\[[\d,-]+\][\w.-]*)*(?<![.-])")
# A name without a digit, and only a space from its neighbour: this may as well be a sentence.
WORDS = re.compile(r"(?<!\S)[A-Za-z]+ +\w|\w +[A-Za-z]+(?!\S)")
HEADINGS = ("nodes", "node", "hostnames", "hostname", "hosts", "host", "nodelist")  # sinfo's, too


def read(path: str | None) -> list[str]:
    """Return the names in the file; none if it does not exist. Raises UsageError."""
    if not path:
        return []
    filesystem.revalidate(path)  # the preflight may have written it on another node
    try:
        text = textfile.read(path)
    except FileNotFoundError:
        return []
    except OSError as error:
        raise UsageError(f"--exclude={path!r}: {error.strerror}") from None
    nodes: list[str] = []
    heading: list[str] = []
    for number, line in enumerate(text.split("\n"), 1):
        entry = line.partition("#")[0]
        names = re.findall(r"(?:\[[^\]]*\]|[^\s,;\"'\[])+", entry)
        if not nodes and len(names) == 1 and names[0].rstrip(":").lower() in HEADINGS:
            heading = names
            continue
        if WORDS.search(entry) or not all(map(NODE.fullmatch, names)):
            raise UsageError(
                f"--exclude={path!r}, line {number}: {line.strip()!r} does not name "
                "nodes; give one name per line, and begin a note with #"
            )
        nodes += names
    return nodes or heading  # a node may have such a name


def read_expanded(path: str | None) -> set[str]:
    """Like `read`, with ranges replaced by their nodes."""
    names = read(path)
    try:
        return set(layout.expand(",".join(names)))
    except UsageError as error:
        raise UsageError(f"--exclude={path!r}: {error}") from None


def append(path: str, nodes: Sequence[str]) -> None:
    """Add a line for each node, without a comment: batch scripts pass the lines to scontrol."""
    with open(path, "a+b", opener=filesystem.open_regular) as file:
        size = os.fstat(file.fileno()).st_size
        is_open_ended = size > 0 and os.pread(file.fileno(), 1, size - 1) != b"\n"
        file.write(b"\n" * is_open_ended + "".join(f"{node}\n" for node in nodes).encode())
