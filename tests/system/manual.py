"""Follows a page of the manual as a reader does, from the top, in an empty directory.

- A fenced block that begins with a file name in a comment, such as `# train.py`, is written.
- A `diff` block that begins so edits that file. A line ` ...` separates its hunks.
- In a `console` block, each `$ command` must succeed and print the lines below it: stdout, then
  stderr, each ordered by rank. `pages.shows` compares them. With `<!-- numbers vary -->` above the
  block, any number matches.

Importing torch takes longer than most examples, so all commands of the form `mpitrain launch -n 2
FILE.py ...` run in the same two ranks, where a warning of mpitrain is an error. With
`<!-- own launch -->` above the block they run in a shell, like all other commands.

`python tests/system/manual.py PAGE...` runs every command in a shell, and prints its output.
"""

import json
import os
import re
import shlex
import socket
import sys
import tempfile
from pathlib import Path
from typing import NamedTuple

if __name__ == "__main__":
    sys.path.append(str(Path(__file__).resolve().parents[1] / "support"))

from launched import Launch, execute, until
from pages import apply_diff, blocks, shows

SHARED = re.compile(r"mpitrain launch -n 2 ([\w/]+\.py(?: [\w .=/-]*)?)")
RANKS = range(2)


class Run(NamedTuple):
    command: str
    output: str
    weights: list | None = None  # by rank: the flat parameters of the program's `model`


class Page(NamedTuple):
    folder: Path
    runs: list


class Manual:
    """Runs pages under `folder`. `close()` ends the shared ranks."""

    def __init__(self, folder, environ):
        self.folder = folder
        self.environ = {**environ, "PATH": f"{Path(sys.executable).parent}:{environ['PATH']}"}
        self.environ.pop("PYTHONUNBUFFERED", None)  # with it, mpirun mixes the ranks' lines
        self.pages = {}
        self.launch = None
        self.requests = 0

    def follow(self, name):
        """Run the page `name`, relative to docs/, once; assert its outputs and return its Page."""
        if name not in self.pages:
            page = Page(self.new_folder(), [])
            for block, command, shown in walk(name, page.folder):
                run = self.execute(command, page.folder, "own launch" not in block.notes)
                assert shows(shown, run.output, "numbers vary" in block.notes), (
                    f"{name} shows:\n$ {command}\n{shown}\nbut it printed:\n{run.output}"
                )
                page.runs.append(run)
            self.pages[name] = page
        return self.pages[name]

    def run(self, source, folder=None):
        """Run a program in the shared ranks, by default in an empty directory."""
        folder = folder or self.new_folder()
        (folder / "program.py").write_text(source)
        return self.execute("mpitrain launch -n 2 program.py", folder)

    def execute(self, command, folder, may_share=True):
        """Run a command in `folder`, and return its Run."""
        if may_share and (shared := SHARED.fullmatch(command)):
            return Run(command, *self.in_shared_ranks(shlex.split(shared[1]), folder))
        ended = execute("bash", "-c", command, environ=self.environ, cwd=folder, code=0)
        return Run(command, by_rank(ended.stdout) + by_rank(ended.stderr))

    def in_shared_ranks(self, argv, folder):
        import torch

        if self.launch is None or self.launch.process.poll() is not None:
            home = self.new_folder()
            self.launch = Launch(2, "on_request.py", [home], (), self.environ, home)
            self.requests = 0
        stem = self.request({"argv": argv, "cwd": str(folder), "port": free_port()})
        answers = [Path(f"{stem}.{rank}.pt") for rank in RANKS]
        until(lambda: all(map(Path.exists, answers)) or self.launch.process.poll() is not None)
        assert all(map(Path.exists, answers)), f"{argv} in {folder}: {self.launch.finish()}"
        output = "".join(
            f"[{rank}] {line}\n"
            for stream in ("out", "err")
            for rank in RANKS
            for line in Path(f"{stem}.{rank}.{stream}").read_text().splitlines()
        )
        return output, [torch.load(answer) for answer in answers]

    def request(self, message):
        stem = self.launch.run_dir.parent / str(self.requests)
        stem.write_text(json.dumps(message))
        stem.rename(f"{stem}.json")
        self.requests += 1
        return stem

    def new_folder(self):
        return Path(tempfile.mkdtemp(dir=self.folder))

    def close(self):
        if self.launch is not None:
            with self.launch:
                if self.launch.process.poll() is None:
                    self.request(None)
                    ended = self.launch.finish()
                    assert ended.code == 0, ended


def walk(name, folder):
    """Write and edit a page's files in `folder`; in between, yield (block, command, output)."""
    for block in blocks(name):
        if block.language == "console":
            for command, shown in block.commands():
                yield block, command, shown
        elif block.file_name:
            path = folder / block.file_name
            is_diff = block.language == "diff"
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(apply_diff(path.read_text(), block.text) if is_diff else block.text)


def free_port():
    """Return a port for torch's store: an earlier program's store may live on, with its keys."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        return server.getsockname()[1]


def by_rank(text):
    """Return the text with each run of lines that have a rank's tag ordered by rank."""

    def ordered(found):
        lines = found[0].splitlines(keepends=True)
        return "".join(sorted(lines, key=lambda line: int(line[1 : line.index("]")])))

    return re.sub(r"(?m)(?:^\[\d+\].*\n)+", ordered, text)


def print_outputs(names):
    with tempfile.TemporaryDirectory() as home:
        manual = Manual(Path(home), os.environ)
        for name in names:
            folder = manual.new_folder()
            for block, command, shown in walk(name, folder):
                output = manual.execute(command, folder, may_share=False).output
                is_shown = shows(shown, output, "numbers vary" in block.notes)
                remark = "" if is_shown else f"    # {name} shows another output"
                print(f"$ {command}{remark}\n{output}", end="")


if __name__ == "__main__":
    print_outputs(sys.argv[1:])
