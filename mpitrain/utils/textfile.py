"""Reads text files of users. No encoding is guessed: it is UTF-8, unless they name another."""

import io
import os
import select
from pathlib import Path

from mpitrain.errors import UsageError

MAX_BYTES = 16 << 20  # so that a wrong file is refused before it takes all memory
MAX_MESSAGE = 600  # characters of a line in an error message
PIPE_SECONDS = 30  # for the next bytes from a pipe, such as <(scontrol show hostnames)


class NotText(ValueError):
    """Bytes are not text in the expected encoding. The message gives the cause."""


def read(path: str | Path, max_bytes: int = MAX_BYTES) -> str:
    """Return the text of a UTF-8 file. Raises OSError, and UsageError for another or a long one."""
    try:
        return decode(_read_bytes(str(path), max_bytes))
    except NotText as cause:
        raise UsageError(f"{str(path)!r} is not UTF-8 text: {cause}; save it as UTF-8") from None


def decode(data: bytes, encoding: str = "utf-8-sig") -> str:
    """Return `data` as text with "\\n" line endings. Raises NotText."""
    try:
        text = io.TextIOWrapper(io.BytesIO(data), encoding).read()
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        raise NotText(f"line {line} has the invalid byte {error.object[error.start]:#x}") from None
    except UnicodeError as error:  # "utf-16" without a byte-order mark
        raise NotText(error) from None
    if "\0" in text:  # valid UTF-8, which is how UTF-16 without a byte-order mark would pass
        line = text.count("\n", 0, text.index("\0")) + 1
        raise NotText(f"line {line} has a NUL byte, as in UTF-16 or a binary file")
    return text


def _read_bytes(path: str, max_bytes: int) -> bytes:
    data = bytearray()
    ready = select.poll()
    with open(path, "rb", 0, opener=lambda *args: os.open(path, args[1] | os.O_NONBLOCK)) as file:
        ready.register(file, select.POLLIN)
        while ready.poll(1000 * PIPE_SECONDS):  # first: a FIFO reads as empty until it has a writer
            if (chunk := file.read(1 << 16)) == b"":
                return bytes(data)
            data += chunk or b""
            if len(data) > max_bytes:
                raise UsageError(
                    f"{path!r} is longer than the limit of {max_bytes >> 20} MiB; check that it "
                    "is the right file, or shorten it"
                )
    raise UsageError(f"{path!r} has sent nothing for {PIPE_SECONDS} s; give a file")


def shorten(message: str) -> str:
    """Drop the middle of each long line: the place and the remedy are at its ends."""
    half = MAX_MESSAGE // 2
    return "\n".join(
        f"{line[:half]} ... {line[-half:]}" if len(line) > MAX_MESSAGE else line
        for line in message.split("\n")
    )


def plain(text: str) -> str:
    """Return `text` with a question mark for each byte of a file name that is not UTF-8."""
    return text.encode(errors="replace").decode()
