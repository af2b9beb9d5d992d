"""Both nodes race for the verdicts and data of a shared run. Loads no torch, for speed."""

import json
import os
import time
from pathlib import Path

from mpitrain.shared_run import blocks
from mpitrain.shared_run.store import Store

HOST, BARRIERS = os.uname().nodename, Path("/nfs4/race_barriers")
OTHER = "node2" if HOST == "node1" else "node1"


def barrier(name):
    (BARRIERS / f"{name}.{HOST}").touch()
    while f"{name}.{OTHER}" not in os.listdir(BARRIERS):
        time.sleep(0.005)


BARRIERS.mkdir(exist_ok=True)
for mount in ("nfs4", "nfs3"):
    store, winners, ranges = Store(f"/{mount}/races/{mount}"), [], []
    barrier(mount)
    store.make_directory("work")
    store.make_directory("verdicts")
    blocks.create(store, HOST)
    for number in range(20):
        store.read(f"verdicts/{number}")  # the client caches that the name is missing
        store.look()
        barrier(f"{mount}.{number}")
        if number >= 2 or f"node{number + 1}" == HOST:  # at first, one only watches
            store.propose(f"verdicts/{number}", {"job": HOST}, number)
            store.touch(f"work/{number}.delta.{HOST}")
        if number < 2:
            barrier(f"{mount}.{number}.written")
        winners.append([store.read(f"verdicts/{number}"), bool(store.look().deltas(number))])
    barrier(f"{mount}.claims")
    while len(ranges) < 40:
        claimed = blocks.claim(store, HOST, length=1000, size=4, count=2)
        ranges += claimed[:1]
        blocks.give_back(store, HOST, claimed[1:])
    Path(store.locate(f"{HOST}.json")).write_text(json.dumps([winners, ranges]))
