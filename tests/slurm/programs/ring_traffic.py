"""All-reduces 16 MiB in a ring; rank 0 prints the bytes that each node sent to each other node."""

import json
import re
import subprocess

import numpy as np

import mpitrain as mt

comm = mt.init()
x = np.full(1 << 22, comm.rank + 1, np.float32)
comm.all_reduce(x, algorithm="ring")
assert (x == comm.size * (comm.size + 1) / 2).all()
comm.barrier()
sockets = subprocess.run(["ss", "-tinHO"], capture_output=True, text=True, check=True).stdout
sent = [0] * comm.size
for peer, nbytes in re.findall(r"\.0\.\d+]?:\d+ +\S*\.0\.(\d+)]?:\d+ .*bytes_sent:(\d+)", sockets):
    sent[int(peer) - 1] += int(nbytes)
sent = comm.all_gather_object(sent)
if comm.rank == 0:
    print("sent", json.dumps(sent), "nodes", comm.nodes)
