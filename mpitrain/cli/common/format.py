"""Text formatting shared by the commands."""

from collections.abc import Iterable, Sequence


def format_size(nbytes: int) -> str:
    """Return "64K" for 65536, and "1000" for 1000."""
    for unit, power in (("G", 30), ("M", 20), ("K", 10)):
        if nbytes >= 1 << power and nbytes % (1 << power) == 0:
            return f"{nbytes >> power}{unit}"
    return str(nbytes)


def format_table(rows: Iterable[Sequence[object]], align: str = "<") -> str:
    """Align rows in columns. `align` has "<" or ">" for the first columns; the rest use ">"."""
    cells = [[str(cell) for cell in row] for row in rows]
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    template = "  ".join(f"{{:{align[i : i + 1] or '>'}{width}}}" for i, width in enumerate(widths))
    return "\n".join(template.format(*row).rstrip() for row in cells)
