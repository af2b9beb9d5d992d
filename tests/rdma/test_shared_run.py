"""Shared runs on NFS, with jobs on two clients."""

import json
from itertools import count, takewhile

import pytest

from mpitrain.shared_run import blocks
from mpitrain.shared_run.store import Store


def test_two_clients_see_the_same_verdicts_at_once_and_claim_different_data(bed):
    bed.on_both("shared_races.py", seconds=300)
    folder = bed.server_copy("races")
    for mount in ("nfs4", "nfs3"):
        store = Store(folder / mount)
        on_server, positions = [[store.read(f"verdicts/{x}"), True] for x in range(20)], []
        for node in ("node1", "node2"):
            winners, ranges = json.loads((folder / mount / f"{node}.json").read_text())
            assert winners == on_server
            positions += [position for each in ranges for position in range(*each)]
        assert len(set(positions)) == len(positions) == blocks.claimed(store)


@pytest.mark.rare
@pytest.mark.parametrize("mount", ["nfs4", "nfs3"])
def test_a_run_survives_a_killed_job_and_a_later_job_continues_it(bed, mount):
    bed.on_both("shared_jobs.py", f"/{mount}/jobs_{mount}", seconds=900)
    folder = bed.server_copy(f"jobs_{mount}")
    verdicts = list(takewhile(bool, map(Store(folder / "run").verdict, count())))
    survivor, killed, later = (
        [json.loads(line) for line in (folder / f"{role}.jsonl").read_text().splitlines()]
        for role in ("survivor", "killed", "later")
    )
    steps = survivor + killed + later

    weights = {(step["round"], step["weights"]) for step in steps if "weights" in step}
    assert len(weights) == len(dict(weights)) == len({checksum for _, checksum in weights})
    read = [sample for step in steps for sample in step["samples"]]
    assert len(read) == len(set(read))
    counted = [step for step in steps if step["job"] in verdicts[step["round"]].counted]
    assert sum(len(step["samples"]) for step in counted) == verdicts[-1].samples
    assert killed[-1] not in counted and survivor[-1] in counted and later[-1] in counted
    assert later[0]["round"] == survivor[-1]["round"] + 1
