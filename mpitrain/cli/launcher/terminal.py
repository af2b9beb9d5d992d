"""Gives the ranks on this host the launcher's terminal, for debuggers and progress bars.

All of them read the terminal itself, as under torchrun. Rank 0 writes to a pseudo terminal, whose
output is passed on at once, with the rank's prefix; the other ranks' output goes through mpiexec.
A rank connects to both in `runtime.launch.attach_terminal`.
"""

import contextlib
import fcntl
import os
import re
import shutil
import struct
import sys
import termios
from collections.abc import Callable
from typing import BinaryIO

from mpitrain.cli.launcher.output import Screen

_ESCAPE = rb"\x1b\[[0-?]*[ -/]*[@-~]"
_TOKEN = re.compile(rb"(?P<text>(?:\x1b\[[0-9;]*m)*[^\r\n\x1b]+)|%b|[\r\n\x1b]" % _ESCAPE)
_INCOMPLETE = re.compile(rb"\x1b(?:\[[0-?]*[ -/]*)?\Z")
HIDE_CURSOR, SHOW_CURSOR = b"\x1b[?25l", b"\x1b[?25h"


class Passthrough:
    """Shows rank 0's output as it comes, and inserts `prefix` where a row's text begins.

    `on_line` gets each finished line, in its last state and without escape sequences.
    """

    def __init__(
        self, screen: Screen, stream: BinaryIO, prefix: bytes, on_line: Callable[[str], None]
    ) -> None:
        self._screen, self._stream, self._prefix, self._on_line = screen, stream, prefix, on_line
        self._partial = b""  # the beginning of an escape sequence
        self._row = bytearray()  # the text last written to the cursor's row
        self._at_start = True  # whether the cursor is in the first column
        self._hidden = False  # whether the program has hidden the cursor

    def feed(self, data: bytes) -> None:
        data = self._partial + data
        incomplete = _INCOMPLETE.search(data)
        self._partial = incomplete[0] if incomplete else b""
        shown = bytearray()
        for match in _TOKEN.finditer(data.removesuffix(self._partial)):
            token = match[0]
            if match["text"]:
                if self._at_start:
                    shown += self._prefix
                    self._row, self._at_start = bytearray(), False
                self._row += token
            elif token == b"\n":
                self._on_line(re.sub(_ESCAPE, b"", self._row).decode(errors="replace"))
                self._row, self._at_start = bytearray(), True
            elif token == b"\r":
                self._at_start = True
            elif token.endswith(b"A"):  # cursor up
                self._row = bytearray()
            elif token.endswith(b"m") and self._row:
                self._row += token
            elif token in (HIDE_CURSOR, SHOW_CURSOR):
                self._hidden = token == HIDE_CURSOR
            shown += token
        row = self._prefix + self._row + b"\r" * self._at_start if self._row else b""
        self._screen.raw(self._stream, bytes(shown), row)

    def close(self) -> None:
        """Finish the last line, and show the cursor of a killed program."""
        self.feed(SHOW_CURSOR * self._hidden + b"\n" * bool(self._row))


class Terminal:
    """The launcher's terminal, if it has one. `close` it at the end of the launch."""

    def __init__(
        self, screen: Screen, prefix: bytes, on_line: Callable[[str], None], shows_rank_0: bool
    ) -> None:
        self.master: int | None = None  # of rank 0's pseudo terminal
        self._margin = len(prefix)
        self._paths = ["", "", ""]  # that a rank opens as its stdin, stdout and stderr
        self._modes = None
        with contextlib.suppress(OSError, termios.error):
            if os.isatty(0) and _is_foreground():
                self._modes = termios.tcgetattr(0)
                self._paths[0] = os.ttyname(0)
        self._tty_fds = [fd for fd in (1, 2) if shows_rank_0 and os.isatty(fd)]
        if not self._tty_fds:
            return
        with contextlib.suppress(OSError):  # without /dev/pts the output goes through mpiexec
            self.master, self._slave = os.openpty()
            os.set_blocking(self.master, False)
            modes = termios.tcgetattr(self._slave)
            modes[1] &= ~termios.OPOST  # the real terminal turns \n into \r\n
            termios.tcsetattr(self._slave, termios.TCSANOW, modes)
            for fd in self._tty_fds:
                self._paths[fd] = os.ttyname(self._slave)
            self._resize()
        stream = sys.stdout if 1 in self._tty_fds else sys.stderr
        self._output = Passthrough(screen, stream.buffer, prefix, on_line)

    def address(self) -> str:
        """Return the value of MPITRAIN_TTY, '' if there is no terminal."""
        return ",".join([os.uname().nodename, *self._paths]) if any(self._paths) else ""

    def forward(self) -> bool:
        """Show what rank 0 has written; return whether there was anything."""
        if self.master is None:
            return False
        try:
            data = os.read(self.master, 1 << 16)
        except BlockingIOError:
            return False
        self._output.feed(data)
        self._resize()
        return bool(data)

    def finish(self) -> None:
        """Show the rest of rank 0's output."""
        if self.master is not None:
            for _ in range(64):  # more than it can hold; a stray process may keep writing
                if not self.forward():
                    break
            self._output.close()

    def close(self) -> None:
        """Restore the terminal's modes: a killed debugger leaves the echo off."""
        if self.master is not None:
            os.close(self.master)
            os.close(self._slave)
        with contextlib.suppress(termios.error):
            if self._modes is not None and _is_foreground():
                termios.tcsetattr(0, termios.TCSANOW, self._modes)

    def _resize(self) -> None:
        """Give the pseudo terminal the real one's size, less the prefix."""
        with contextlib.suppress(OSError):  # the terminal is gone
            size = os.get_terminal_size(self._tty_fds[0])
            columns, lines = size if all(size) else shutil.get_terminal_size()
            window = struct.pack("4H", lines, max(1, columns - self._margin), 0, 0)
            fcntl.ioctl(self._slave, termios.TIOCSWINSZ, window)


def _is_foreground() -> bool:
    """Return False for a background job, which must not touch the terminal's input."""
    try:
        return os.tcgetpgrp(0) == os.getpgrp()
    except OSError:  # not the controlling terminal: there is no job control
        return True
