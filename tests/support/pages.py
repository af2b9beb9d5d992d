"""Reads the code blocks of the manual's pages. tests/system/manual.py runs them."""

import math
import re
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "docs"
PAGES = [*sorted(ROOT.glob("*.md")), ROOT / "jobs" / "README.md", *sorted(DOCS.glob("*.md"))]
FENCED = re.compile(r"(?ms)((?:^<!-- [^\n]* -->\n)*)^```(\w*)\n(.*?)^```$")
FILE_NAME = re.compile(r"(?:#!.*\n)? ?# ([\w/-]+\.\w+)\n")
NUMBER = r"-?\d+(?:,\d{3})*(?:\.\d+)?(?:e[-+]?\d+)?"


class Block(NamedTuple):
    language: str
    text: str
    notes: str  # the HTML comments directly above it

    @property
    def file_name(self):
        """The file that a comment in the first line, or after a shebang, names; or None."""
        found = FILE_NAME.match(self.text)
        return found and found[1]

    def commands(self):
        """Return the (command, output) pairs of a console block."""
        return re.findall(r"(?m)^\$ ((?:.*\\\n)*.*)\n((?:(?!\$ ).*\n)*)", self.text)


def blocks(page, language=None):
    """Return the fenced blocks of a page, whose name is relative to docs/."""
    found = FENCED.findall((DOCS / page).read_text())
    return [Block(kind, text, notes) for notes, kind, text in found if language in (None, kind)]


def apply_diff(source, diff):
    """Return `source` with the edits of a diff block, whose first line names the file."""
    for hunk in re.split(r"(?m)^ \.\.\.\n", diff.partition("\n")[2]):
        lines = hunk.splitlines()
        old = "".join(f"\n{line[1:]}" for line in lines if not line.startswith("+")) + "\n"
        new = "".join(f"\n{line[1:]}" for line in lines if not line.startswith("-")) + "\n"
        assert source.count(old) == 1, f"these lines must occur once:{old}in:\n{source}"
        source = source.replace(old, new)
    return source


def shows(shown, printed, numbers_vary=False):
    """Return whether a page's `shown` output is the `printed` one, apart from white space.

    `...` stands for any text. A number may be off by 1 %, or by one in its last digit.
    """
    numbers, pattern = [], ""
    for token in re.findall(rf"\.\.\.|{NUMBER}|\S", shown):
        if token == "...":
            pattern += r".*?"
        elif re.fullmatch(NUMBER, token):
            numbers.append(token)
            pattern += rf"(?<!\d)({NUMBER})(?!\d)\s*"
        else:
            pattern += re.escape(token) + r"\s*"
    found = re.fullmatch(pattern, printed.strip(), re.DOTALL)
    if not found:
        return False
    return numbers_vary or all(map(agree, numbers, found.groups()))


def agree(shown, printed):
    shown, printed = shown.replace(",", ""), printed.replace(",", "")
    if "." not in shown:
        return shown == printed
    digits, _, exponent = shown.partition("e")
    last_digit = 10.0 ** (int(exponent or 0) - len(digits.partition(".")[2]))
    return math.isclose(float(shown), float(printed), rel_tol=0.01, abs_tol=1.01 * last_digit)
