"""Runs a command on several ranks, and launches them if the process is not a rank yet."""

from collections.abc import Callable

from mpitrain import config
from mpitrain.errors import UsageError
from mpitrain.runtime import launch
from mpitrain.utils.refusals import allow


def with_ranks(
    name: str, argv: list[str], check: Callable[[list[str]], object], run: Callable[..., int]
) -> int:
    """Call `run(argv)` in a rank. Elsewhere call `check(argv)` and launch `python -m name`."""
    ranks, rest = _take_ranks(argv)
    if in_ranks():
        allow("same_batches")  # the data does not matter to a timing
        config.prefer("ALLOW_CPU", "1")  # nor is a timing of CPUs a waste of the job's GPUs
        return run(rest)
    check(rest)
    from mpitrain.cli.launcher import main as launcher

    return launcher.main(["-n", ranks or "2", "--no-tag-output", "-m", name, *rest])


def in_ranks() -> bool:
    """Return whether this process is a rank of a job. An interactive srun shell is not."""
    return launch.identity().size > 1 or launch.launched()


def _take_ranks(argv: list[str]) -> tuple[str | None, list[str]]:
    """Split the value of -n or --ranks from the other arguments."""
    for index, word in enumerate(argv):
        if word in ("-n", "-np", "--ranks"):
            if index + 1 == len(argv):
                raise UsageError(f"{word}: give a number of ranks")
            return argv[index + 1], argv[:index] + argv[index + 2 :]
    return None, list(argv)
