"""The process that writes in the background: one a rank, started by `background`. Knows no MPI.

It takes jobs from a socket until that is closed. Rank 0's process prepares, gathers the reports of
the others and commits, by files alone: once every rank has handed over its job, the checkpoint
comes to be even if every training process is killed, unless the job is restarted: see `fence`.
"""

import contextlib
import json
import mmap
import os
import select
import socket
import threading
import time
from logging.handlers import BufferingHandler
from math import inf

from mpitrain.checkpoint.agree import explained
from mpitrain.checkpoint.format import bulk
from mpitrain.checkpoint.storage import fence, files
from mpitrain.checkpoint.storage.claims import Claims, Standing
from mpitrain.checkpoint.storage.directory import LOG, Directory
from mpitrain.checkpoint.writing import exchange, sharded, shared
from mpitrain.checkpoint.writing.job import Job
from mpitrain.errors import Diverged, Error
from mpitrain.runtime import attempts

MODES = {"shared": shared, "sharded": sharded}
BEAT = 0.25  # seconds between two signs of progress; see `connection`


def main(descriptor, attempt="null"):
    """Take jobs from the socket; reply to each with a line of JSON. attempt: its rank's as JSON."""
    if fields := json.loads(attempt):
        attempts.own = attempts.Attempt(*fields)
    os.nice(5)  # training goes first
    pruner = failed = None
    log = BufferingHandler(inf)  # this process has no stderr: its rank shows the warnings
    LOG.addHandler(log)
    with socket.socket(fileno=descriptor) as jobs:
        while True:
            message, memory = _receive(jobs)
            if message is None:
                break
            job, options = Job.of(message["job"]), message["options"]
            if failed is not None:
                exchange.clear(failed, failed=True)  # every rank has read it by now
            if job.rank == 0:
                if pruner is None:
                    from mpitrain.checkpoint.storage.prune import Pruner

                    claims = Claims(directory := Directory(job.directory))
                    pruner = Pruner(directory, *options["keep"], claims=claims)
                claims.given = Standing.of(options["standing"])
            with _showing_progress(jobs):
                error = _run(job, memory, pruner, options["parts"])
            failed = job if error and job.rank == 0 else None
            reply = {"error": error and _told(job, error), "diverged": isinstance(error, Diverged),
                     "warnings": [record.getMessage() for record in log.buffer]}
            log.flush()
            try:
                jobs.sendall(json.dumps(reply).encode() + b"\n")
            except OSError:
                pass  # the training process is gone; what it asked for is done


@contextlib.contextmanager
def _showing_progress(sock):
    """Send an empty line whenever bytes were summed, or another writer was looked for."""
    ended = threading.Event()

    def beat():
        last = None
        while not ended.wait(BEAT):
            if last != (last := (bulk.passes, exchange.looks)):
                with contextlib.suppress(OSError):  # the rank is gone, or has enough of them
                    if select.select([], [sock], [], 0)[1]:
                        sock.send(b"\n")

    thread = threading.Thread(target=beat, daemon=True)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()


def _run(job, memory, pruner, parts=None):
    """Do one job; return None, or its exception."""
    begun = time.monotonic()
    try:
        with fence.explain_errors(f"save {job.name}"):
            _write(job, _Spans(job, mmap.mmap(memory, 0)), pruner)
        if job.rank == 0:
            pruner.after_commit(job.name, job.step, job.size, time.monotonic() - begun, parts)
        return None
    except Exception as error:  # noqa: BLE001 - whatever it is, the training process must hear it
        return error.with_traceback(None)
    finally:
        os.close(memory)


def _write(job, data_at, pruner):
    """Write this rank's part; on rank 0 all that is around it, too."""
    if job.rank not in job.writers:
        return
    form = MODES[job.mode]
    try:
        if job.rank == 0:
            told, rest = form.prepare(job)
            exchange.tell(job, "plan", told)
        else:
            told = exchange.ask(job, "plan")
        report = form.write(job, told, data_at)
        if job.rank != 0:
            exchange.tell(job, exchange.part(job.rank), report)
            return
        reports = [report, *(exchange.ask(job, exchange.part(rank)) for rank in job.writers[1:])]
        form.commit(job, rest, reports, lambda path: pruner.before_commit(path, job.name))
        exchange.clear(job, failed=True)
    except Exception as error:
        superseded = fence.is_superseded()  # then the others stop when their files are gone
        if not superseded:
            exchange.fail(job, _told(job, error))
        if job.rank == 0:
            exchange.clear(job, failed=superseded)
            files.clean_up(job.path)
        raise


def _told(job, error):
    """Return the words for `error`, the same wherever it is heard of."""
    if isinstance(error, Error) or job.size == 1:
        return explained(error)
    return f"rank {job.rank} of {job.size}: {explained(error)}"


class _Spans:
    """The bytes of each Span in the copied memory."""

    def __init__(self, job, memory):
        self.view, self.spans, self.starts = memoryview(memory), job.spans(), job.memory()[0]

    def __call__(self, which):
        _, lo, hi = self.spans[which]
        return self.view[self.starts[which]:self.starts[which] + hi - lo]


def _receive(jobs):
    """Return the next message and the descriptor of its memory; (None, None) when there is none."""
    head, descriptors, _, _ = socket.recv_fds(jobs, 8, 1)
    if len(head) < 8:
        return None, None
    text = bytearray(int.from_bytes(head, "little"))
    at = 0
    while at < len(text):
        at += jobs.recv_into(memoryview(text)[at:]) or _torn()
    return json.loads(text), descriptors[0]


def _torn():
    raise EOFError("the training process ended while it handed over a job")
