"""The launcher's side of `--stage-env`: runs the broadcast, and makes commands use the copy."""

import contextlib
import json
import os
import sys
import sysconfig
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from mpitrain.cli.launcher import remote
from mpitrain.cli.launcher.output import say
from mpitrain.cli.launcher.stage_env import broadcast, copies, enter
from mpitrain.cli.launcher.stage_env.archive import name_in
from mpitrain.errors import UsageError
from mpitrain.runtime import arguments
from mpitrain.runtime.staging_progress import Progress
from mpitrain.utils import local_disk

# A copy can vanish from an idle spare node, and a launcher of --by may choose other nodes.
FROM_COPY = (  # $1: the user's directory; $2: the copy's Python; $3: the original; then a command
    f'[[ -O $1 && ! -h $1 && -x $2 ]] && exec "$2" -m {enter.__name__} "${{@:3}}"; '
    f'echo "{enter.LOST.format("$(uname -n)", "$3")}" >&2; exec "${{@:4}}"'
)
BASH = ("/bin/bash", "--norc", "-p")  # reads no start-up file; dash would drop some variables


def check_directory(text: str) -> str:
    """Return the value of --stage-env as an absolute path, or raise UsageError."""
    directory = os.path.abspath(os.path.expanduser(text))
    prefix = os.path.realpath(sys.prefix)
    if not text or name_in(prefix, directory):
        problem = "give a directory on each node's own disk, outside the environment, such as /tmp"
    elif "$" in text:
        problem = "variables are not expanded; let the shell expand them"
    elif os.pathsep in directory or not directory.isprintable():
        problem = "PATH cannot hold this name; give one without ':' and control characters"
    elif sys.prefix == sys.base_prefix and not Path(prefix, "conda-meta").is_dir():
        problem = f"{sys.executable!r} is not in a venv or conda environment; launch from one"
    elif name_in(prefix, os.getcwd()):
        problem = f"the working directory would be copied with {prefix!r}; launch from outside it"
    else:
        return directory
    raise UsageError(f"--stage-env={text!r}: {problem}")


def stage(
    directory: str,
    make_step: Callable[[Sequence[str]], remote.JobStep],
    interrupted: Callable[[], bool],
) -> Path | None:
    """Return the copy that all nodes have below `directory`, or None after one warning."""
    began = time.monotonic()
    say(f"staging {sys.prefix} to {directory}")
    step = make_step([sys.executable, "-m", broadcast.__name__, *arguments.protect([directory])])
    with contextlib.closing(_Reports()) as reports:
        message = remote.follow(step, reports.read, local_disk.STALL_SECONDS, interrupted)
    facts = reports.facts
    if interrupted():
        return None
    if "copy" not in facts:
        say(
            f"warning: all ranks run from {sys.prefix}, since staging to {directory!r} failed: "
            f"{facts.get('problem', message)}; correct that, or leave out --stage-env"
        )
        return None
    say(
        f"staged in {time.monotonic() - began:.1f} s, reusing the copy on {facts['reused']} of "
        f"{facts['nodes']} nodes: {facts['copy']}"
    )
    if rest := [*_not_staged(), *(f"targets of links such as {name}" for name in facts["link"])]:
        say(f"not staged, so still read in place: {'; '.join(rest)}")
    copies.hold(Path(facts["copy"]))  # also between two attempts
    return Path(facts["copy"])


def from_copy(copy: Path | None, program: Sequence[str]) -> Sequence[str]:
    """Return the command that runs `program`, a module of this Python, from `copy` if given."""
    if copy is None:
        return program
    paths = [copy.parents[1], copy / "bin" / "python", os.path.realpath(sys.prefix)]
    return [*BASH, "-c", FROM_COPY, "bash", *map(str, paths), *program]


def _not_staged() -> list[str]:
    """Describe the places outside the environment from which Python imports."""
    found = [f"the base interpreter in {sys.base_prefix}"] * (sys.prefix != sys.base_prefix)
    for path in sorted(Path(sysconfig.get_path("purelib")).glob("*.dist-info/direct_url.json")):
        with contextlib.suppress(OSError, ValueError, KeyError):  # the format is PEP 610's
            if json.loads(path.read_bytes())["dir_info"]["editable"]:
                found.append(f"the editable install {path.parent.stem}")
    prefixes = [os.path.realpath(prefix) for prefix in (sys.prefix, sys.base_prefix)]
    paths = filter(os.path.exists, sys.path[1:])
    return found + [path for path in paths if not any(name_in(top, path) for top in prefixes)]


class _Reports:
    """Collects what `broadcast` reports, and shows its progress."""

    def __init__(self) -> None:
        self.facts: dict[str, Any] = {}
        self._progress: Progress | None = None

    def read(self, line: str) -> bool:
        """Return whether `line` is a report."""
        try:
            news = json.loads(line.partition(broadcast.MARK)[2])
        except ValueError:
            return False
        if "waiting" in news.keys() - self.facts.keys():
            say("waiting for another job that stages the same environment")
        if "total" in news:
            self._progress = self._progress or Progress(news["total"], "staging", show=True)
            self._progress.update(news["done"])
        self.facts |= news
        return True

    def close(self) -> None:
        if self._progress:
            self._progress.finish_file(self.facts["total" if "copy" in self.facts else "done"])
            self._progress.close()
