"""Reads a table of numbers as spreadsheets save it, detecting header, separator and decimal sign.

Comments or a title may precede the header. Columns may come in any order, with others among them.
"""

import csv
import math
import re
import unicodedata
from collections.abc import Iterator
from typing import NamedTuple

from mpitrain.errors import UsageError
from mpitrain.utils import textfile

SEPARATORS = ",;\t|"
MAX_BYTES = 8 << 20
MAX_ROWS = 100_000
COMMENT = re.compile(r'\s*"?#(?!\w+[/!?])')  # but not cells such as #N/A and #REF!
TOTALS = ("total", "totals", "sum", "summe", "gesamt", "somme", "suma")
_SPACES = re.compile(r"(?<=\d)[\s'\u2019_](?=\d{3})")  # 1 048 576


class CsvRow(NamedTuple):
    where: str  # for error messages
    cells: dict[str, str]  # by column


def comments(text: str) -> str:
    """Return the joined text of the lines that begin with #."""
    lines = filter(COMMENT.match, text.split("\n"))
    return " ".join(textfile.plain(line).strip(' "\t,;')[1:].strip() for line in lines)


def rows(text: str, columns: tuple[str, ...]) -> Iterator[CsvRow]:
    """Return the rows below the first line that names all `columns`."""
    lines = ["" if COMMENT.match(line) else line for line in textfile.plain(text).split("\n")]
    for start, line in enumerate(lines, 1):
        for separator in SEPARATORS if columns[0] in line.casefold() else "":
            cells = next(csv.reader([line], delimiter=separator, skipinitialspace=True), [])
            header = [cell.strip().casefold() for cell in cells]
            if set(columns) <= set(header):
                if twice := [column for column in columns if header.count(column) > 1]:
                    raise UsageError(f"line {start} has two columns {twice[0]!r}; remove one")
                return _body(lines, start, header, separator)
    first = next((line.strip() for line in lines if line.strip()), "")
    raise UsageError(f"no line names the columns {', '.join(columns)}; the first one is {first!r}")


def _body(lines: list[str], start: int, header: list[str], separator: str) -> Iterator[CsvRow]:
    reader = csv.reader(lines[start:], delimiter=separator, skipinitialspace=True)
    for number, cells in enumerate((row for row in reader if any(map(str.strip, row))), 1):
        where = f"row {number}, line {start + reader.line_num}"
        if number > MAX_ROWS:
            raise UsageError(f"{where} is beyond the limit of {MAX_ROWS} rows; merge small rows")
        if any(cells[len(header) :]):
            hint = "separate the cells by semicolons where the numbers have decimal commas"
            raise UsageError(f"{where} has {len(cells)} cells for {len(header)} columns; {hint}")
        yield CsvRow(where, dict(zip(header, map(str.strip, cells), strict=False)))


def numbers(table: list[CsvRow], columns: tuple[str, ...]) -> list[list[float]]:
    """Parse `columns` of each row, or raise UsageError for the first cell that is not a number."""
    cells = [[row.cells.get(column, "") for column in columns] for row in table]
    comma = _has_decimal_comma([_normalize(cell) for row in cells for cell in row])

    def parse(row: CsvRow, column: str) -> float:
        cell = row.cells.get(column, "")
        if not math.isfinite(value := _parse_number(_normalize(cell), comma)):
            raise UsageError(f"{row.where}: {column}={cell!r} is no number")
        return value

    return [[parse(row, column) for column in columns] for row in table]


def _normalize(cell: str) -> str:
    return unicodedata.normalize("NFKC", cell)


def _has_decimal_comma(cells: list[str]) -> bool:
    signs: dict[str, str] = {}  # decimal sign -> a cell that shows it
    ambiguous = ""
    for cell in cells:
        digits = re.sub(r"^[+-]|[eE][+-]?\d+$", "", _SPACES.sub("", cell))
        marks = re.findall("[.,]", digits)
        if not marks or not re.fullmatch(r"[\d.,]+", digits):
            continue
        grouped = re.fullmatch(r"[1-9]\d{0,2}([.,]\d{3})+", digits)
        if grouped and len(marks) == 1:
            ambiguous = ambiguous or (cell if marks[0] == "," else "")
        elif grouped and len(set(marks)) == 1:  # a thousands separator
            signs.setdefault("." if marks[0] == "," else ",", cell)
        else:
            signs.setdefault(marks[-1], cell)
    if len(signs) > 1:
        raise UsageError(f"{signs[',']!r} and {signs['.']!r} have different decimal signs; use one")
    if ambiguous and not signs:
        readings = f"{ambiguous.replace(',', '.')} or {ambiguous.replace(',', '')}"
        raise UsageError(f"{ambiguous!r} may be {readings}; write one of these")
    return "," in signs


def _parse_number(cell: str, comma: bool) -> float:
    """Return the number in a cell, or NaN."""
    group, decimal = (r"\.", ",") if comma else (",", r"\.")
    text, whole = _SPACES.sub("", cell), rf"(\d*|\d{{1,3}}({group}\d{{3}})+)"
    if not re.fullmatch(rf"[+-]?{whole}({decimal}\d*)?([eE][+-]?\d+)?", text):
        return math.nan
    try:
        return float(re.sub(group, "", text).replace(",", "."))
    except ValueError:
        return math.nan


def without_total(names: list[str], values: list[list[float]]) -> int:
    """Return the number of rows, not counting a last row that sums the others."""
    if len(values) < 3 or names[-1].casefold().strip(" :") not in TOTALS:
        return len(values)
    columns = zip(*values, strict=True)
    return len(values) - all(math.isclose(sum(rest), last, rel_tol=1e-3) for *rest, last in columns)
