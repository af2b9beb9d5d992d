"""Finding: what a check has found, here and in `main`."""

from typing import NamedTuple


class Finding(NamedTuple):
    """The result of one check."""

    check: str
    verdict: str  # PASS, WARN, FAIL, SKIP
    found: str
    remedy: str = ""
