"""A hundred ranks die in the middle of a call: the others are told of the right one, in time.

Every case is drawn: the collective, its algorithm, the executor, how many ranks, who dies, and
where: before a message of a round, in the middle of a fold, between two tests, anywhere. Half of
the jobs run under `mpitrain launch`, which must name the dead rank; in the others nobody ends the
survivors, who must find out by themselves. Nobody may be left waiting, and nobody with a wrong
number.
"""

import os
import random
import re
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

import pytest

from mpitrain.cli.launcher import command
from mpitrain.collectives import TABLE
from mpitrain.runtime import launch

pytestmark = pytest.mark.waits
PROGRAM = Path(__file__).parent / "killed.py"
CASES = 100
LIMIT = 300  # seconds; of a deadline of 4 s, the answers, the start and the end, on a busy machine
# What keeps an mpiexec from ending the others when one has died: a shell around each, which hides
# the death from it, and options for where it sees that all the same; MPICH's then sends SIGUSR1.
SHELL = ["sh", "-c", 'trap "" USR1; "$@"; true', "sh"]
SURVIVE = {"Open MPI": ["--continuous"], "MPICH": ["-disable-auto-cleanup"]}


class Case(NamedTuple):
    number: int
    collective: str
    algorithm: str
    executor: str
    ranks: int
    victim: int
    where: str
    part: float
    count: int
    alone: bool  # whether nobody ends the survivors

    def __str__(self):
        return (
            f"{self.number}-{self.collective}-{self.algorithm}-{self.executor}-"
            f"{self.victim}-of-{self.ranks}-{self.where}"
        )


def draw(number):
    """Return the Case of that number: every row of the table comes up, and the rest by chance."""
    chance = random.Random(number)
    rows = [
        (collective, name)
        for collective, table in TABLE.items()
        for name in (*table, "library", "auto")
        if name != "hierarchical"
    ]
    rows.append(("all_reduce", "hierarchical"))
    collective, algorithm = rows[number % len(rows)]
    executor = "auto" if algorithm == "auto" else chance.choice(("native", "native", "python"))
    where = [["message", "test"], ["message", "fold", "test"]]["reduce" in collective]
    if algorithm == "auto":  # through shared slots
        where = (
            ["fold", "moment"] if "reduce" in collective and collective != "reduce" else ["moment"]
        )
    elif algorithm == "library":
        where = ["test"]
    where = chance.choice(where)
    ranks = chance.choice((2, 3, 4))
    return Case(
        number,
        collective,
        algorithm,
        executor,
        ranks,
        chance.randrange(ranks),
        where,
        round(chance.random(), 3),
        chance.choice((1000, 50_000, 300_000)),
        number % 2 == 0,
    )


def run(case, folder):
    """Return (exit code, output) of the case."""
    variables = launch.rank_environment({"MPITRAIN_EXECUTOR": case.executor})
    program = [
        str(PROGRAM),
        case.collective,
        case.algorithm,
        str(case.count),
        str(case.victim),
        case.where,
        str(case.part),
        str(folder),
    ]
    line = [sys.executable, "-m", "mpitrain", "launch", "-n", str(case.ranks), *program]
    if case.alone:
        library = command.find_mpi()
        chosen = command.local(
            command.own_mpiexec(library),
            library,
            case.ranks,
            launch.cores(),
            [*SHELL, sys.executable, *program],
            root=os.geteuid() == 0,
        )
        line = [chosen.argv[0], *SURVIVE[library.vendor], *chosen.argv[1:]]
        variables = {**chosen.settings, **variables}
    done = subprocess.run(
        line,
        env=variables,
        capture_output=True,
        text=True,
        timeout=LIMIT,
        stdin=subprocess.DEVNULL,
        check=False,
    )
    return done.returncode, done.stdout + done.stderr


@pytest.mark.parametrize("case", [draw(number) for number in range(CASES)], ids=str)
def test_a_rank_that_dies_in_a_call_is_named_and_nobody_is_left(case, tmp_path):
    code, output = run(case, tmp_path)
    told = {int(path.suffix[1:]): path.read_text() for path in tmp_path.glob("told.*")}
    assert "a wrong number" not in told.values(), told
    if not case.alone:
        assert code != 0, output
        assert re.search(
            rf"rank {case.victim} of \d.*(SIGKILL|exited silently)", output.strip().splitlines()[-1]
        ), output[-3000:]
        return
    assert set(told) == set(range(case.ranks)) - {case.victim}, (told, output[-3000:])
    for text in told.values():
        assert re.search(rf"rank {case.victim}\b.*(gone|not heard of)", text), told
