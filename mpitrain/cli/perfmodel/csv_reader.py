"""A table of numbers as people and spreadsheets save it: which line is the header, what separates,
which sign is the decimal one. What the columns mean is the caller's to know.

    # notes, or a title above the table
    Name; Size; Seconds                     columns in any order, others among them
    a; 1.048.576; 0,0012                    1048576, 0.0012
"""

import csv
import math
import re
import unicodedata
from collections.abc import Iterator
from typing import Any, NamedTuple

from mpitrain.errors import UsageError
from mpitrain.utils import textfile

SEPARATORS = ",;\t|"
NOTE = re.compile(r'\s*"?#(?!\w+[/!?])')  # not #N/A, #REF! and the like, which are cells
TOTALS = ("total", "totals", "sum", "summe", "gesamt", "somme", "suma")
_SPACES = re.compile(r"(?<=\d)[\s'\u2019_](?=\d{3})")  # 1 048 576


class Row(NamedTuple):
    """A row: where it stands, for messages, and its cells by column."""

    where: str
    cells: dict[str, str]


def notes(text: str) -> str:
    """Return what the notes say, the lines that begin with #."""
    return " ".join(
        textfile.plain(line).strip(' "\t,;')[1:].strip()
        for line in text.split("\n")
        if NOTE.match(line)
    )


def rows(text: str, columns: tuple[str, ...]) -> Iterator[Row]:
    """Yield the rows below the line that names all `columns`; raises UsageError without one."""
    lines = ["" if NOTE.match(line) else line for line in textfile.plain(text).split("\n")]
    for start, line in enumerate(lines):
        for separator in SEPARATORS:
            header = [cell.strip().casefold() for cell in next(_reader([line], separator), [])]
            if set(columns) <= set(header):
                twice = [column for column in columns if header.count(column) > 1]
                if twice:
                    raise UsageError(f"line {start + 1} has two columns {twice[0]!r}; remove one")
                yield from _below(lines, start, header, separator)
                return
    first = next((line.strip() for line in lines if line.strip()), "")
    raise UsageError(f"no line names the columns {', '.join(columns)}; the first one is {first!r}")


def _reader(lines: list[str], separator: str) -> Any:
    return csv.reader(lines, delimiter=separator, skipinitialspace=True)


def _below(lines: list[str], start: int, header: list[str], separator: str) -> Iterator[Row]:
    """Yield the Rows below the header, which is line `start`, from 0."""
    reader = _reader(lines[start + 1 :], separator)
    filled = (cells for cells in reader if any(map(str.strip, cells)))
    for number, cells in enumerate(filled, 1):
        where = f"row {number}, line {start + 1 + reader.line_num}"
        if any(cells[len(header) :]):
            raise UsageError(
                f"{where} has {len(cells)} cells for {len(header)} columns; separate "
                "the cells by semicolons where the numbers have decimal commas"
            )
        yield Row(where, dict(zip(header, map(str.strip, cells), strict=False)))


def numbers(found: list[Row], columns: tuple[str, ...]) -> list[list[float]]:
    """Return the numbers of each row in `columns`; raises UsageError naming a cell that is none."""
    texts = [
        [unicodedata.normalize("NFKC", row.cells.get(column, "")) for column in columns]
        for row in found
    ]
    comma = _decimal_comma([text for row in texts for text in row])
    values = []
    for row, cells in zip(found, texts, strict=True):
        values.append([_number(text, comma) for text in cells])
        for column, value in zip(columns, values[-1], strict=True):
            if not math.isfinite(value):
                cell = row.cells.get(column, "")
                raise UsageError(f"{row.where}: {column}={cell!r} is no number")
    return values


def _decimal_comma(texts: list[str]) -> bool:
    """Say whether a comma is the decimal sign here; raises UsageError if the cells do not tell."""
    signs: dict[str, str] = {}  # decimal sign: the cell that shows it
    unclear = ""
    for text in texts:
        digits = re.sub(r"^[+-]|[eE][+-]?\d+$", "", _SPACES.sub("", text))
        marks = re.findall("[.,]", digits)
        if not marks or not re.fullmatch(r"[\d.,]+", digits):
            continue
        grouped = re.fullmatch(r"[1-9]\d{0,2}([.,]\d{3})+", digits) is not None
        if grouped and len(marks) == 1:
            unclear = unclear or (text if marks[0] == "," else "")
        elif grouped and len(set(marks)) == 1:  # it parts thousands
            signs.setdefault("." if marks[0] == "," else ",", text)
        else:
            signs.setdefault(marks[-1], text)
    if len(signs) > 1:
        raise UsageError(f"{signs[',']!r} and {signs['.']!r} have different decimal signs; use one")
    if unclear and not signs:
        raise UsageError(
            f"{unclear!r} may be {unclear.replace(',', '.')} or "
            f"{unclear.replace(',', '')}; write it so"
        )
    return "," in signs


def _number(text: str, comma: bool) -> float:
    """Return the number that a cell holds, nan if it is none."""
    group, decimal = (r"\.", ",") if comma else (",", r"\.")
    text = _SPACES.sub("", text)
    whole = rf"(\d*|\d{{1,3}}({group}\d{{3}})+)"
    if not re.fullmatch(rf"[+-]?{whole}({decimal}\d*)?([eE][+-]?\d+)?", text):
        return math.nan
    text = text.replace(".", "").replace(",", ".") if comma else text.replace(",", "")
    try:
        return float(text)
    except ValueError:
        return math.nan


def without_total(names: list[str], values: list[list[float]]) -> int:
    """Return how many rows there are without a last one that sums up the others."""
    *others, last = values or [[]]
    is_total = (
        len(others) > 1
        and names[-1].casefold().strip(" :") in TOTALS
        and all(
            math.isclose(sum(column), value, rel_tol=1e-3)
            for column, value in zip(zip(*others, strict=True), last, strict=True)
        )
    )
    return len(values) - is_total
