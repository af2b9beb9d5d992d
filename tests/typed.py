"""Check the types of the source files with mypy: all of them but those that untyped.txt names.

    python tests/typed.py

A new file is checked without anybody's doing. untyped.txt only gets shorter; a file of it that is
moved or split takes its line along.
"""

import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
LIST = ROOT / "tests" / "untyped.txt"
CALLS = "tests/typed_calls.py"  # uses the public API, rightly and wrongly
FOLDERS = ("mpitrain", "jobs", "native", "docs")


def typed(sources: set[str], untyped: set[str]) -> list[str]:
    """Return the files to check; raise SystemExit if a line of the list names no file."""
    if gone := sorted(untyped - sources):
        sys.exit(f"tests/untyped.txt names {', '.join(gone)}: no such file; take the line out")
    return sorted(sources - untyped)


def main() -> int:
    """Run mypy, as setup.cfg has it; return its exit code."""
    sources = {
        str(path.relative_to(ROOT)) for folder in FOLDERS for path in (ROOT / folder).rglob("*.py")
    }
    files = typed(sources, set(LIST.read_text().split()))
    return subprocess.run(
        [sys.executable, "-m", "mypy", *files, __file__, CALLS], cwd=ROOT, check=False
    ).returncode


if __name__ == "__main__":
    sys.exit(main())
