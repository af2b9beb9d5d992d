"""Turns a file of --data into UTF-8 text, for the example jobs and `mpitrain bench finetune`."""

import json
import re

from mpitrain.errors import UsageError
from mpitrain.utils import textfile

CONTROLS = bytes([*range(7), *range(14, 26), *range(28, 32), 127])  # no text has many of these
BINARY_RATIO = 100  # a file is binary if more than one byte in 100 is a control character
STRAY_RATIO = 1000  # one bad byte in 1000 is no evidence of another encoding
CHANCE_BYTES = 16  # of Chinese in UTF-16 can look like ASCII
NOT_UTF8 = "in an older encoding than UTF-8, taken byte for byte: name it with --encoding"
NOT_TEXT = "is not text; unpack it, save it as UTF-8, or name its --encoding, such as utf-16-le"
_BAD_BYTE = re.compile("[\udc80-\udcff]")
# A byte-order mark, or three letters: Latin ones, or from Greek to Arabic.
_UTF16 = re.compile(rb"\xff\xfe|\xfe\xff|[\0\3-\6]?(?:[\t\n\r -~]\0|[\x10-\xff][\3-\6]){3}")


class NoText(UsageError):
    """A file is sound, but has no text to train on. `__cause__` says why, without the path."""


def check_encoding(encoding: str) -> None:
    """Raise UsageError unless `encoding` is '' or that of a text."""
    try:
        b"a".decode(encoding or "utf-8", "replace")
    except (LookupError, UnicodeError):
        raise UsageError(
            f"--encoding={encoding!r}: no such encoding; that of older files from "
            "Western Europe is cp1252"
        ) from None


def extract(data: bytes, path: str, encoding: str, strict: bool) -> tuple[bytes | None, str]:
    """Return the text in a file's `data`, None if it is binary, and a note for the user or ''.

    Raises UsageError. Bytes that are not UTF-8 do so if `strict`, and otherwise give a note.
    """
    try:
        return _extract(_decode(data, encoding), path.lower(), strict or bool(encoding))
    except UnicodeDecodeError as error:
        cause = f"--encoding={encoding!r}: {path!r} is in another one, or" if encoding else ""
        raise UsageError(
            f"{cause or f'--data {path!r} is'} damaged: the byte {error.object[error.start]:#x} at "
            f"offset {error.start} is not valid {encoding or error.encoding}"
        ) from None
    except UsageError as error:
        raise type(error)(f"--data {path!r}: {error}") from error


def _extract(text: str | None, name: str, strict: bool) -> tuple[bytes | None, str]:
    if text is None:
        return None, ""
    text, note = _normalize(text), ""
    if re.match(r"version https://git-lfs\S+\n(ext-.*\n)*oid ", text):
        raise NoText("Git LFS pointer, whose content `git lfs pull` fetches")
    has_records = name.endswith((".jsonl", ".ndjson")) or _is_json_lines(text)
    if bad := _BAD_BYTE.search(text):
        count = _BAD_BYTE.subn("", text)[1]
        line = text.count("\n", 0, bad.start()) + 1
        near = textfile.plain(text[max(bad.start() - 20, 0) : bad.end() + 20])
        note = f"not UTF-8 in line {line}, near {near!r} ({count} bad byte{'s' * (count > 1)})"
        is_utf8 = _is_mostly_utf8(text)
        if strict or has_records:
            other = "save it as UTF-8, or name its encoding, such as --encoding cp1252"
            raise UsageError(f"{note}; {'the rest is UTF-8, so repair that' if is_utf8 else other}")
        is_stray = is_utf8 or count <= 1 + len(text) // STRAY_RATIO
        note = f"{note}, taken byte for byte" if is_stray else NOT_UTF8
    elif has_records:
        lines = enumerate(text.split("\n"), 1)
        text = "".join(_text_field(line, number) for number, line in lines if line.strip())
        note = "the field 'text' of JSON Lines"
    elif name.endswith((".json", ".csv", ".tsv")):
        note = "not JSON Lines, so read as plain text with its syntax"
    return text.encode(errors="surrogateescape"), note


def _normalize(text: str) -> str:
    return text.replace("\ufeff", "").replace("\r\n", "\n").replace("\r", "\n")


def _is_binary(data: bytes) -> bool:
    return len(data) - len(data.translate(None, CONTROLS)) > len(data) // BINARY_RATIO


def _is_plain(data: bytes) -> bool:
    return not (0 in data or _is_binary(data)) and data.decode(errors="ignore").encode() == data


def _is_mostly_utf8(text: str) -> bool:
    """Return whether more is valid beyond ASCII than another encoding would be by chance."""
    valid, bad_count = _BAD_BYTE.subn("", text)
    if len(valid) - len(valid.encode("ascii", "ignore")) > 2 * bad_count:
        return True
    sound = [not _BAD_BYTE.search(line) for line in text.split("\n") if not line.isascii()]
    return 3 * sum(sound) > len(sound)


def _decode(data: bytes, encoding: str) -> str | None:
    """Decode by `encoding`, unless the file is evidently Unicode: a folder may hold both kinds."""
    extends_ascii = "a\n".encode(encoding or "utf-8").endswith(b"a\n")
    if (offset := _start_of_utf16(data)) > (0 if extends_ascii else CHANCE_BYTES):
        raise UsageError(f"UTF-16 follows UTF-8 at offset {offset}; save both as UTF-8")
    if (detected := textfile.encoding_of(data)) not in ("", "utf-8"):
        return _decode_as(data, detected)
    if encoding and not data.startswith(b"\xef\xbb\xbf"):
        is_utf8 = _is_mostly_utf8(data.decode(errors="surrogateescape")) and not _is_binary(data)
        if not is_utf8 and (extends_ascii or not _is_plain(data)):
            return _decode_as(data, encoding)
    return None if _is_binary(data) else data.replace(b"\0", b"").decode(errors="surrogateescape")


def _start_of_utf16(data: bytes) -> int:
    """Return where UTF-16 was appended to UTF-8, as PowerShell's >> does, or 0."""
    if (zero := data.find(0)) < 1:
        return 0
    heads = [data[: match.start()]] if (match := _UTF16.search(data)) else []
    line = data.rfind(b"\n", 0, zero - 1) + 1
    if data.endswith((b"\n\0", b"\0\n")) and _is_binary(data[line:zero]):  # any other script
        heads.append(data[:line])
    texts = (head for head in heads if _is_plain(head) and re.search(rb"\S\S[ \r\n]", head))
    return len(next(texts, b""))


def _decode_as(data: bytes, encoding: str) -> str | None:
    tail = data.rpartition(b"\0")[2] if 0 in "a".encode(encoding) else b""
    if re.search(rb"[ -\xff]{4}\r?\n+\Z", tail[-99:]) and _is_plain(tail):
        offset = len(data) - len(tail)  # as UTF-16, these lines would pass for Chinese
        raise UsageError(f"UTF-8 follows {encoding} at offset {offset}; save both as UTF-8")
    text = data.decode(encoding, "replace")
    if _is_binary(data) and _is_binary(text.rstrip("\ufffd").replace("\ufffd", "\0").encode()):
        return None
    if "\u0a00" in text:  # no character, but "\n" with its bytes swapped
        raise UsageError(f"it has UTF-16 in another byte order than {encoding}; save it as UTF-8")
    return data.decode(encoding).replace("\0", "")


def _is_json_lines(text: str) -> bool:
    """Return whether a text begins with two JSON objects, or with one that has a text field."""
    if not (start := re.match(r"\s*(\{.*)\s*(\{.*)?", text)):
        return False
    try:
        return "text" in json.loads(start[1]) or bool(json.loads(start[2] or "{}"))
    except (ValueError, RecursionError):
        return False


def _text_field(line: str, number: int) -> str:
    try:
        record = json.loads(line)
        fields = record if isinstance(record, dict) else {}
        if isinstance(text := fields.get("text"), str):
            text.encode()  # an escape can be half a character
            return text and _normalize(text).removesuffix("\n") + "\n"
    except (ValueError, RecursionError) as error:
        why = f"{error.msg}: column {error.colno}" if type(error) is json.JSONDecodeError else error
        raise UsageError(f"line {number} is not JSON Lines ({why}); repair or remove it") from None
    kind = NoText if number == 1 and "text" not in fields else UsageError
    raise kind(f"JSON Lines with no string 'text' among the fields {[*fields]} of line {number}")
