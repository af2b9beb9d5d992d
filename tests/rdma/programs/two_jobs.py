"""Both nodes commit the same name as two jobs; node2 is then killed. Loads no torch, for speed."""

import os
import signal
import time
from pathlib import Path

from mpitrain.checkpoint.storage.claims import Claims
from mpitrain.checkpoint.storage.directory import Directory
from mpitrain.errors import SaveFailed

HOST, NAME, ROOT = os.uname().nodename, "step-00000001.h5", Path("/nfs4/two_jobs")


def wait_for(name):
    while name not in os.listdir(ROOT):
        time.sleep(0.1)


def commit(directory, claims):
    temporary = Path(directory.file(directory.temporary(1)))
    temporary.write_text(HOST)
    try:
        claims.claim(NAME, str(temporary))
    except SaveFailed:
        return "refused"
    temporary.rename(directory.file(NAME))
    claims.record("saved", NAME)
    return "saved"


for mount in ("nfs4", "nfs3"):
    directory = Directory(f"/{mount}/two_jobs/{mount}")
    if HOST == "node1":
        os.makedirs(directory.path)
        claims = Claims(directory)
        claims.begin()
        (ROOT / f"{mount}.started").touch()
        wait_for(f"{mount}.saved")
        first = commit(directory, claims)
        (ROOT / f"{mount}.tried").touch()
        wait_for(f"{mount}.killed")
        print(f"{mount}: {first}, then {commit(directory, claims)}")
        continue
    ROOT.mkdir(exist_ok=True)
    wait_for(f"{mount}.started")
    if not os.fork():
        os.listdir(f"/{mount}")  # drops a cached failed lookup
        commit(directory, Claims(directory))
        (ROOT / f"{mount}.saved").touch()
        wait_for(f"{mount}.tried")
        os.kill(os.getpid(), signal.SIGKILL)
    os.wait()
    (ROOT / f"{mount}.killed").touch()
