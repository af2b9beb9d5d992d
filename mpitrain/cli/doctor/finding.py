"""What a check has found, and the summary of all checks."""

from collections.abc import Sequence
from typing import NamedTuple

COUNTED_AS = {"PASS": "passed", "WARN": "warned", "FAIL": "failed", "SKIP": "skipped"}
NEVER_SKIPPED_IN_JSON = {"clock", "ports", "links", "transport"}


class Finding(NamedTuple):
    """The result of one check."""

    check: str
    verdict: str  # PASS, WARN, FAIL, SKIP
    found: str
    remedy: str = ""


def for_scripts(findings: Sequence[Finding]) -> list[Finding]:
    """Return the findings for JSON output, where a check with nothing to measure passes.

    Scripts have been written to accept a node on which every verdict is PASS.
    """
    return [
        finding._replace(verdict="PASS")
        if finding.verdict == "SKIP" and finding.check in NEVER_SKIPPED_IN_JSON
        else finding
        for finding in findings
    ]


def count_verdicts(findings: Sequence[Finding]) -> dict[str, int]:
    """Return how many checks have passed, warned, failed and been skipped."""
    verdicts = [finding.verdict for finding in findings]
    return {word: verdicts.count(verdict) for verdict, word in COUNTED_AS.items()}


def summarize(findings: Sequence[Finding]) -> list[str]:
    """Return the last lines of a report: the counts, and the checks that need attention."""
    counts = ", ".join(f"{count} {word}" for word, count in count_verdicts(findings).items())
    lines = [f"{len(findings)} checks: {counts}"]
    for verdict in "FAIL", "WARN":
        # Names such as "ddp, int8" have commas.
        if names := "; ".join(x.check for x in findings if x.verdict == verdict):
            lines.append(f"{COUNTED_AS[verdict]}: {names}")
    return lines
