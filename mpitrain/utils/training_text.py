"""Turns a file of --data into UTF-8 text, for the example jobs and `mpitrain bench finetune`."""

import contextlib
import json
import re
from pathlib import Path

from mpitrain.errors import UsageError
from mpitrain.utils import textfile

RECORD_SUFFIXES = (".jsonl", ".ndjson")
TABLE_SUFFIXES = (".json", ".csv", ".tsv")
TEXT_SUFFIXES = ("", ".txt", ".text", ".md", ".rst", *RECORD_SUFFIXES, *TABLE_SUFFIXES)
REMEDY = "save it as UTF-8, or name its encoding, such as --encoding cp1252 or utf-16"


class NoText(UsageError):
    """A file is sound, but has no text to train on. `__cause__` says why, without the path."""


def check_encoding(encoding: str) -> None:
    """Raise UsageError unless `encoding` is '' or that of a text."""
    try:
        b"a".decode(encoding or "utf-8", "replace")
    except LookupError, UnicodeError:
        raise UsageError(
            f"--encoding={encoding!r}: no such encoding; that of older files from "
            "Western Europe is cp1252"
        ) from None


def extract(data: bytes, path: str, encoding: str, strict: bool) -> tuple[bytes | None, str]:
    """Return the text in a file's `data`, and a note for the user or ''.

    A file that cannot be decoded raises UsageError if `strict`, or if it has the suffix of a text.
    Otherwise it is taken for a picture or an archive, and its text is None.
    """
    try:
        text, note = select_text(_decode(data, encoding), path)
    except textfile.NotText as cause:
        if not strict and Path(path).suffix.lower() not in TEXT_SUFFIXES:
            return None, ""
        raise UsageError(
            f"--data {path!r} is not text in {encoding or 'UTF-8'}: {cause}; {REMEDY}"
        ) from None
    except UsageError as error:
        raise type(error)(f"--data {path!r}: {error}") from error
    return text.encode(), note


def _decode(data: bytes, encoding: str) -> str:
    if not encoding:
        return textfile.decode(data)
    text = textfile.decode(data, encoding)
    _refuse_garbled_utf8(data, text, encoding)
    return text


def _refuse_garbled_utf8(data: bytes, text: str, encoding: str) -> None:
    """An encoding such as latin-1 accepts any bytes, so decoding does not notice a wrong one."""
    if data.isascii() and "\n".encode(encoding) == b"\n":
        return  # ISO-2022 and UTF-7 write all letters in ASCII
    with contextlib.suppress(textfile.NotText):
        if _normalize(textfile.decode(data)) != _normalize(text):
            raise UsageError(
                f"it is UTF-8, which --encoding={encoding!r} would garble; leave that option out, "
                "and save all files as UTF-8"
            )


def select_text(content: str, path: str) -> tuple[str, str]:
    """Return what to train on of a decoded file, and a note or ''. Raises UsageError."""
    content, name = _normalize(content), path.lower()
    if re.match(r"version https://git-lfs\S+\n(ext-.*\n)*oid ", content):
        raise NoText("Git LFS pointer, whose content `git lfs pull` fetches")
    if name.endswith(RECORD_SUFFIXES) or _is_json_lines(content):
        lines = enumerate(content.split("\n"), 1)
        text = "".join(_text_field(line, number) for number, line in lines if line.strip())
        return text, "the field 'text' of JSON Lines"
    if name.endswith(TABLE_SUFFIXES):
        return content, "not JSON Lines, so read as plain text with its syntax"
    return content, ""


def _normalize(text: str) -> str:
    """Also drop the byte-order marks that joining files has left within a text."""
    return text.replace("\ufeff", "").replace("\r\n", "\n").replace("\r", "\n")


def _is_json_lines(text: str) -> bool:
    """Return whether a text begins with two JSON objects, or with one that has a text field."""
    if not (start := re.match(r"\s*(\{.*)\s*(\{.*)?", text)):
        return False
    try:
        return "text" in json.loads(start[1]) or bool(json.loads(start[2] or "{}"))
    except ValueError, RecursionError:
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
