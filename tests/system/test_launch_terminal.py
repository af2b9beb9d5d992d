"""`mpitrain launch` in a terminal: what the user sees, and can type."""

import contextlib
import fcntl
import os
import re
import select
import struct
import subprocess
import termios

import pytest
from launched import COMMAND, LIMIT, PROGRAMS, until

from mpitrain.cli.launcher import command

pytestmark = pytest.mark.exits
COLUMNS = 100


def render(data):
    """Return the rows that a VT100 shows after `data`, without the empty ones."""
    rows, row, column = {}, 0, 0
    for token in re.findall(r"\x1b\[[0-9;?]*[A-Za-z]|.|\n", data.decode(errors="ignore")):
        if token == "\r":
            column = 0
        elif token == "\n":
            row += 1
        elif re.fullmatch(r"\x1b\[1?A", token):
            row -= 1
        elif token in ("\x1b[K", "\x1b[2K"):
            rows[row] = rows.get(row, "")[: column if token == "\x1b[K" else 0]
        elif len(token) == 1:
            row, column = (row + 1, 0) if column == COLUMNS else (row, column)
            text = rows.get(row, "").ljust(column)
            rows[row] = text[:column] + token + text[column + 1 :]
            column += 1
    return [rows[row].rstrip() for row in sorted(rows) if rows[row].strip()]


class Session:
    """A launch of draws.py as the foreground job of a new terminal."""

    def __init__(self, environ, run_dir, ranks, *words, options=()):
        self.master, self.slave = os.openpty()
        fcntl.ioctl(self.slave, termios.TIOCSWINSZ, struct.pack("4H", 30, COLUMNS, 0, 0))
        environ = {
            name: value
            for name, value in environ.items()
            if name not in ("COLUMNS", "LINES", "CI", "NO_COLOR")
        }
        self.data = b""
        self.process = subprocess.Popen(
            [
                "setsid",
                "--ctty",
                *COMMAND,
                "launch",
                "-n",
                str(ranks),
                "--timeout",
                "100",
                "--run-dir",
                run_dir,
                *options,
                PROGRAMS / "draws.py",
                *map(str, words),
            ],
            env={**environ, "TERM": "xterm"},
            stdin=self.slave,
            stdout=self.slave,
            stderr=self.slave,
        )

    def rows(self):
        while select.select([self.master], [], [], 0)[0]:
            self.data += os.read(self.master, 1 << 16)
        return render(self.data)

    def expect(self, pattern):
        """Wait until a row matches, while the launch runs."""

        def shown():
            ended = self.process.poll() is not None
            found = any(re.search(pattern, row) for row in self.rows())
            assert found or not ended, self.rows()
            return found

        until(shown, self.rows)

    def finish(self):
        until(lambda: self.rows() is not None and self.process.poll() is not None, self.rows)
        assert self.process.returncode == 0, self.rows()
        return self.rows()

    def close(self):
        self.process.kill()
        self.process.wait(LIMIT)
        os.close(self.master)
        os.close(self.slave)


@pytest.fixture
def session(environ, tmp_path):
    with contextlib.ExitStack() as stack:
        yield lambda *words, **options: stack.enter_context(
            contextlib.closing(Session(environ, tmp_path, *words, **options))
        )


@pytest.mark.each_mpi
def test_a_tqdm_bar_is_live_and_complete_and_stays_one_row(session, tmp_path):
    terminal = session(2, "tqdm", 0)
    terminal.expect(r"^\[0\] training: +50%.* 5/10 \[.*<.*(it/s|s/it)\]$")
    (tmp_path / "speak").touch()
    terminal.expect("a message")
    (tmp_path / "go").touch()
    message, bar = terminal.finish()
    assert message == "[1] a message"
    assert re.fullmatch(r"\[0\] training: 100%.* 10/10 \[.*(it/s|s/it)\]", bar)


@pytest.mark.long
def test_rank_0_does_not_get_the_terminal_if_another_rank_is_shown(session, tmp_path):
    for name in ("speak", "go"):
        (tmp_path / name).touch()
    assert session(2, "tqdm", 0, options=["--show-rank=1"]).finish() == ["[1] a message"]
    assert "10/10" in (tmp_path / "logs" / "rank-0000.log").read_text()


def test_the_bars_of_rich_are_live_and_fill_the_width(session, tmp_path):
    terminal = session(1, "rich", 0)
    terminal.expect(r"^\[0\] testing .* 5/10$")
    (tmp_path / "go").touch()
    rows = terminal.finish()
    assert [(row.split()[:2], row.split()[-1]) for row in rows] == [
        (["[0]", "training"], "10/10"),
        (["[0]", "testing"], "10/10"),
    ]
    assert all(COLUMNS - 2 <= len(row) <= COLUMNS for row in rows)


@pytest.mark.long
@pytest.mark.parametrize(
    "how, rank",
    [
        *(pytest.param("breakpoint", rank, marks=pytest.mark.each_mpi) for rank in (0, 2)),
        ("dist", 1),
    ],
)
def test_a_debugger_prompts_and_reads_the_terminal(session, how, rank):
    terminal = session(3, how, rank)
    whole_lines = rank > 0 and command.find_mpi().vendor == "Open MPI"  # it holds the prompt back
    terminal.expect(rf"^\[{rank}\] " + ("-> " if whole_lines else r"\(Pdb\)$"))
    os.write(terminal.master, b"up\n" * (how == "dist") + b"p answer + 1000\n")
    terminal.expect("1042$")
    os.write(terminal.master, b"continue\n")
    assert any(row.endswith("continued") for row in terminal.finish())


def test_without_a_terminal_a_breakpoint_says_what_it_needs(run_launch):
    ended = run_launch(1, "draws.py", "breakpoint", 0, options=("--timeout", "100"))
    assert ended.code == 1 and "the debugger has no input" in ended.errors[-1], ended
