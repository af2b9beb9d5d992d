"""Put the ranks' lines together again out of one of mpiexec's streams.

An mpiexec forwards what it happened to read, from all ranks in turn, so that lines are cut and
mixed. It is told to mark every piece with the rank it came from; here the marks become prefixes of
whole lines. What carries no mark is mpiexec's own.
"""

import contextlib
import os
import re
import shutil
import sys

OPEN_MPI = re.compile(rb"\[[^\[\],\s]*,(\d+)\]<std(?:out|err)>: ")
OPEN_MPI_4 = re.compile(rb"\[[^\[\],\s]*,(\d+)\]<std(?:out|err)>:")
HYDRA = re.compile(rb"\[mpitrain:(\d+)\] ")  # unlike what programs print of their ranks
SRUN = re.compile(rb"(?m)^ *(\d+): ")
LONGEST_MARK = 96  # bytes; Open MPI's may hold a host name
_EXAMPLES = (b"[1,0]<stdout>: ", b"[1,0]<stderr>: ", b"[mpitrain:0] ")  # of the marks with '['
CLEAR = b"\r\x1b[K"
_SHOWN = re.compile(r"((?:\x1b\[[0-9;?]*[A-Za-z])*)(.?)", re.DOTALL)  # colours, and a character


def say(text):
    """Print a line of the launcher's own, at a time when no ranks' output is forwarded."""
    with contextlib.suppress(OSError):  # the terminal may be gone
        print(f"mpitrain launch: {text}", file=sys.stderr, flush=True)


class Screen:
    """Where lines go: whole ones to their stream; live ones, on a terminal, over each other.

    A file on a full disk ends no job: what the stream holds back is written once there is room.
    """

    def __init__(self, terminal, files=()):
        self.terminal = terminal
        self.files = files     # the streams that do not go to the terminal
        self.showing = False   # whether the terminal's last line is a live one
        self.row = b""         # the unfinished line of `raw`: it is drawn again below other lines
        self.unheard = False   # whether the job goes on though nobody reads what it prints

    def line(self, stream, text):
        """Write one whole line."""
        if stream in self.files:
            self._write(stream, text + b"\n")
            return
        self._write(stream, (CLEAR if self.showing or self.row else b"") + text + b"\n" + self.row)
        self.showing = False

    def raw(self, stream, data, row):
        """Write `data` to the terminal as it is; row: the unfinished line that it leaves."""
        self._write(stream, (CLEAR + self.row if self.showing else b"") + data)
        self.showing, self.row = False, row

    def live(self, stream, text):
        """Write a line that the next one replaces."""
        if self.terminal and stream not in self.files:
            self._write(stream, CLEAR + cut(text, shutil.get_terminal_size().columns - 1))
            self.showing = True

    def end(self, stream):
        """Let go of what cannot be written: Python would fail with it at its exit."""
        if not self._write(stream):
            os.dup2(os.open(os.devnull, os.O_WRONLY), stream.fileno())

    def _write(self, stream, data=b""):
        """Write `data` and what was held back; return whether that was possible."""
        try:
            stream.write(data)
            stream.flush()
        except OSError as error:
            if isinstance(error, BrokenPipeError) and not self.unheard:
                raise
            return False
        return True


class Output:
    """One stream: `feed` it what is read, `flush` it when nothing comes, `close` it at its end.

    mark: one of the patterns above, or None: every line passes as it is. saw(rank, line): called
    with each line as text; rank None: mpiexec's own, which is written by nobody else.
    prefix: write '[rank] ' before each line of a rank. sift(line): what to keep of it, or None.
    shown: the only rank whose lines are written, None for all; `saw` gets the others too.
    """

    def __init__(self, mark, screen, stream, saw, prefix=True, sift=lambda line: line,
                 shown=None):
        self.mark, self.screen, self.stream, self.saw = mark, screen, stream, saw
        self.prefix, self.sift, self.shown = prefix, sift, shown
        self.held = b""   # read, but perhaps the beginning of a mark
        self.rank = None  # whose text comes next; None: mpiexec's
        self.lines = {}   # rank: its unfinished line
        self.live = set()  # ranks that write over theirs

    def feed(self, data):
        """Take bytes as read from the stream."""
        data = self.held + data
        if self.mark is SRUN:
            cut = data.rfind(b"\n") + 1
        else:
            opening = data.rfind(b"[", max(0, len(data) - LONGEST_MARK))
            cut = opening if opening >= 0 and self._begins_mark(data[opening:]) else len(data)
        self.held = data[cut:]
        self._take(data[:cut])

    def _begins_mark(self, text):
        """Say whether more bytes can make `text` a mark: not so of a progress bar's '[00:01<'."""
        return self.mark is not None and any(self.mark.fullmatch(text + example[start:])
                                             for example in _EXAMPLES
                                             for start in range(1, len(example)))

    def flush(self):
        """Nothing more came: stop waiting for the rest of a mark, and show prompts."""
        if self.mark is not SRUN:
            data, self.held = self.held, b""
            self._take(data)
        for rank in self.lines:
            if rank not in self.live or not (self.screen.showing or self.screen.row):
                self.live.add(rank)
                self._show(rank)

    def close(self):
        """Write the lines that nobody finished."""
        self._take(self.held)
        for rank, line in list(self.lines.items()):
            self._line(rank, bytes(line))
        self.held, self.lines = b"", {}

    def _take(self, data):
        position = 0
        for mark in self.mark.finditer(data) if self.mark else ():
            self._text(data[position:mark.start()])
            self.rank = int(mark[1])
            position = mark.end()
        self._text(data[position:])

    def _text(self, text):
        """Add `text` of the present rank; after a line's end the text is mpiexec's again."""
        while text:
            piece, newline, text = text.partition(b"\n")
            line = self.lines.setdefault(self.rank, bytearray())
            line += piece
            if b"\r" in piece:  # a progress bar may go on for days: only its last state is kept
                del line[:line.rstrip(b"\r").rfind(b"\r") + 1]
                self.live.add(self.rank)
            if newline:
                self._line(self.rank, bytes(self.lines.pop(self.rank)))
                self.live.discard(self.rank)
                self.rank = None
            elif self.rank in self.live:
                self._show(self.rank)

    def _show(self, rank):
        if self._is_shown(rank):
            self.screen.live(self.stream, self._name(rank) + _last_state(bytes(self.lines[rank])))

    def _line(self, rank, line):
        if (line := self.sift(line)) is None:
            return
        if self.mark:
            self.saw(rank, line.decode(errors="replace"))
        if self._is_shown(rank):
            self.screen.line(self.stream, self._name(rank) + _last_state(line))

    def _is_shown(self, rank):
        return not self.mark or (rank is not None and self.shown in (None, rank))

    def _name(self, rank):
        return b"[%d] " % rank if self.prefix and rank is not None else b""


def cut(text, width):
    """Return the bytes `text` with so many characters at most; colours take none of the width.

    A live line that is longer than the terminal is wide would leave one more line each time.
    """
    text = text.decode(errors="replace")
    if len(text) <= width:
        return text.encode()
    parts = _SHOWN.findall(text)
    return "".join([*(colour + character for colour, character in parts[:width]),
                    *(colour for colour, _ in parts[width:])]).encode()


def _last_state(line):
    """Return what a terminal would show of a line that was written over itself."""
    return line.rstrip(b"\r").rpartition(b"\r")[2]
