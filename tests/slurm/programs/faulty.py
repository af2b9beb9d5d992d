"""Train a small model, and inject the faults of plan.json at exact moments: see `slurm.recovery`.

Each start injects the first fault that has not happened yet. A rank sends SIGKILL or SIGSTOP to
itself; for the loss of its node it waits for the harness. All ranks append what they do to
events.jsonl. The arguments are the run directory and the directory for snapshots.
"""

import contextlib
import hashlib
import json
import os
import signal
import socket
import sys
import threading
import time
from pathlib import Path

SAMPLES, GLOBAL_BATCH = 60, 12  # no tail is dropped, on 1 to 4 ranks
PERIOD = 7  # steps after which SAVES repeats; it has no factor in common with an epoch's 5
SAVES = {2: "snapshot", 3: "shared save", 5: "snapshot", 6: "background save"}
EVENTS = Path("events.jsonl")


def read_events(path=EVENTS):
    """Return the events so far, without a line that is being written."""
    return [json.loads(line) for line in path.read_text().split("\n")[:-1]]


def log(kind, **values):
    """Append an event in one write."""
    event = {"kind": kind, "time": time.time(), "host": socket.gethostname(), **values}
    event |= {"start": os.environ["FAULTY_START"], "rank": int(os.environ["RANK"])}
    with EVENTS.open("ab", buffering=0) as file:
        file.write(json.dumps(event).encode() + b"\n")


def next_fault(faults):
    """Return the fault of this start, or {}. Its victim may have been faster than this rank."""
    mine = os.environ["FAULTY_START"]
    done = sum(event["kind"] == "fault" and event["start"] != mine for event in read_events())
    return faults[done] if done < len(faults) else {}


def inject(kind, pid):
    """Let the fault happen to the rank with this process id."""
    log("fault", log_bytes=sum(path.stat().st_size for path in Path().glob("*.log")))
    if kind == "node loss":
        threading.Event().wait()
    os.kill(pid, signal.SIGKILL if kind == "kill -9" else signal.SIGSTOP)


def inject_in_next_write(kind, pid):
    """Inject the fault when half of this process's next write to a checkpoint is in the file."""
    from mpitrain.checkpoint.storage import files

    write_at = files.write_at

    def interrupted(descriptor, data, offset):
        files.write_at = write_at
        data = memoryview(data)
        write_at(descriptor, data[: len(data) // 2], offset)
        inject(kind, pid)
        write_at(descriptor, data, offset)

    files.write_at = interrupted


def inject_in_writer(kind, checkpoints):
    """Make the next background save start a writer process that injects the fault."""
    from mpitrain.checkpoint.writing import background

    checkpoints._background.close()
    hook = f"import faulty; faulty.inject_in_next_write({kind!r}, {os.getpid()}); "
    background.BOOT = hook + background.BOOT


def old_processes(run_dir):
    """Return the command lines of earlier starts' processes, on all nodes."""
    ours, found = f"MPITRAIN_RUN_DIR={run_dir}\0".encode(), []
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            variables = (process / "environ").read_bytes()
            if ours in variables and os.environ["FAULTY_START"].encode() not in variables:
                found.append((process / "cmdline").read_text().replace("\0", " ")[-200:])
    return found


def newest_step(shared, local):
    """Return the newest step among the checkpoints, and this job's snapshots on this node."""
    snapshots = Path(local).glob(f"*{os.environ['MPITRAIN_JOB_ID']}*/step-*.h5")
    files = [*shared.glob("step-*.h5"), *snapshots]
    return max((int(path.stem.split("-")[1]) for path in files), default=0)


def wait_for_imports(size):
    """Wait for all ranks to have imported torch, which may take longer than a short timeout."""
    log("imported")
    mine = ("imported", os.environ["FAULTY_START"])
    while sum((event["kind"], event["start"]) == mine for event in read_events()) < size:
        time.sleep(0.1)


class Training:
    """One rank's training loop. fault: that of this start; victim: whether it hits this rank."""

    def __init__(self, fault, victim):
        import h5py  # noqa: F401
        import torch

        import mpitrain as mt

        self.fault, self.victim, self.step = fault, victim, 0
        torch.manual_seed(0)
        dataset = torch.utils.data.TensorDataset(torch.arange(SAMPLES), torch.randn(SAMPLES, 8))
        layers = torch.nn.Linear(8, 64), torch.nn.Dropout(0.2), torch.nn.Linear(64, 8)
        self.model = torch.nn.Sequential(*layers)
        adam = torch.optim.Adam(self.model.parameters(), lr=0.01)
        if fault.get("moment") != "start-up":
            wait_for_imports(int(os.environ["WORLD_SIZE"]))
        comm = mt.init()
        torch.manual_seed(1 + comm.rank)
        self.optimizer = mt.DistributedOptimizer(adam, self.model)
        reach = self.reach

        class Scheduler(torch.optim.lr_scheduler.ExponentialLR):
            def load_state_dict(self, state):
                reach("load")
                super().load_state_dict(state)

        self.scheduler = Scheduler(self.optimizer, gamma=0.99)
        self.sampler = mt.Sampler(SAMPLES, GLOBAL_BATCH // comm.size, seed=1)
        self.loader = torch.utils.data.DataLoader(dataset, batch_sampler=self.sampler)
        self.state = {"model": self.model, "optimizer": self.optimizer}
        self.state |= {"scheduler": self.scheduler, "data": self.sampler}

    def is_due(self, moment):
        """Return whether the fault hits this rank at this moment."""
        return self.victim and (moment, self.step) == (self.fault["moment"], self.fault["step"])

    def reach(self, moment):
        """Inject the fault if it is due."""
        if self.is_due(moment):
            inject(self.fault["kind"], os.getpid())

    def run(self, steps, run_dir, local):
        """Resume, and train until `steps` are done."""
        import mpitrain as mt

        shared = Path(run_dir, "checkpoints")
        job_id = os.environ["MPITRAIN_JOB_ID"]
        old = [path.name for path in Path(local).glob("*") if job_id not in path.name]
        with mt.Checkpoints(shared, local=local) as checkpoints:
            newest = newest_step(shared, local)
            self.step = checkpoints.load(**self.state)
            old += old_processes(os.environ["MPITRAIN_RUN_DIR"])
            log("loaded", step=self.step, newest=newest, old=old)
            for epoch in self.sampler.epochs(steps * GLOBAL_BATCH // SAMPLES):
                for _, (samples, inputs) in self.sampler.batches(self.loader):
                    self.step += 1
                    loss = self.train_step(inputs)
                    log("step", step=self.step, epoch=epoch, samples=samples.tolist(), **self.sum())
                    mt.record(run_dir, self.step, loss=loss)
                    if self.step % PERIOD in SAVES:
                        self.save(checkpoints, SAVES[self.step % PERIOD])

    def train_step(self, inputs):
        """Return the loss. The last layer has its gradients when the fault in backward comes."""
        hidden = self.model[:2](inputs)
        self.reach("forward")
        hidden.register_hook(lambda _: self.reach("backward"))
        loss = (self.model[2](hidden.tanh()) - inputs).square().mean()
        self.optimizer.zero_grad()
        loss.backward()
        self.optimizer.step()
        self.scheduler.step()
        return loss

    def sum(self):
        """Return a checksum of the parameters, as a field of an event."""
        data = b"".join(p.detach().numpy().tobytes() for p in self.model.parameters())
        return {"parameters": hashlib.sha256(data).hexdigest()[:16]}

    def save(self, checkpoints, how):
        """Save in one of the ways of SAVES."""
        if how == "background save":
            if self.is_due(how):
                inject_in_writer(self.fault["kind"], checkpoints)
            checkpoints.save(self.step, **self.state, blocking=False)
            if self.is_due(how):
                threading.Event().wait()  # else the step of the fault would depend on the load
            return
        if self.is_due(how):
            inject_in_next_write(self.fault["kind"], os.getpid())
        (checkpoints.snapshot if how == "snapshot" else checkpoints.save)(self.step, **self.state)
        log("saved", step=self.step)


def main(run_dir, local):
    """Run one rank."""
    os.environ["FAULTY_START"] = os.environ["MPITRAIN_LAUNCH"]  # writer processes inherit only this
    plan, size = json.loads(Path("plan.json").read_text()), int(os.environ["WORLD_SIZE"])
    fault = next_fault(plan["faults"])
    os.environ["MPITRAIN_TIMEOUT"] = str(fault.get("timeout") or 600)
    requeues = int(os.environ.get("SLURM_RESTART_COUNT", 0))
    log("start", size=size, requeues=requeues, prefix=sys.prefix)
    victim = bool(fault) and fault["rank"] % size == int(os.environ["RANK"])
    if victim and fault["moment"] == "start-up":
        inject(fault["kind"], os.getpid())
    Training(fault, victim).run(plan["steps"], run_dir, local)


if __name__ == "__main__":
    main(*sys.argv[1:])
