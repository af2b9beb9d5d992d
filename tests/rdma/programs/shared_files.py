"""Rank 0 writes the files of a run; the others, which have looked before, must see each version."""

import os
import time

import mpitrain as mt
from mpitrain.cli.launcher import exclude
from mpitrain.executors.watchdog import status
from mpitrain.runtime.preemption import outcome

comm = mt.init()
launch = comm.broadcast_object(os.getpid())  # each MPI runs this on the same nodes
for run in (f"/nfs3/files3-{launch}", f"/nfs4/files4-{launch}"):
    os.makedirs(run, exist_ok=True)
    assert not (outcome.read(run) or outcome.asked(run) or exclude.read(f"{run}/bad"))
    time.sleep(0.1)  # the directory's time stamp has a resolution of one clock tick
    for version in map(str, range(5)):
        comm.barrier()
        if comm.rank == 0:
            with open(f"{run}/bad", "a") as file:
                print(f"n{version}", file=file)
            outcome.write(run, outcome.Outcome("done", version))
            outcome.ask(run, "requeue", version)  # a request to stop would not be replaced
            status.publish_page(status.page_path(run, 0), {"rank": 0, "step": version})
        comm.barrier()
        assert exclude.read(f"{run}/bad")[-1] == f"n{version}"
        assert outcome.read(run).why == outcome.asked(run).why == version
        assert status.read_pages(run)[0]["step"] == version
print("all versions seen")
