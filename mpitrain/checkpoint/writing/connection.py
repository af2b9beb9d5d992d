"""A rank's connection to its writer process, on which no wait lasts beyond the timeout.

The writer answers each job with a line of JSON. Before that it sends an empty line whenever it has
made progress, so a large save may take any time, and a writer that hangs is noticed.
"""

import contextlib
import json
import math
import select
import socket
import subprocess

from mpitrain.checkpoint.storage.directory import LOG
from mpitrain.checkpoint.writing.job import Job
from mpitrain.config import environment
from mpitrain.errors import CheckpointError, Diverged, SaveFailed
from mpitrain.utils import run_clock

LOOK = 0.25  # seconds between two readings of the clock
EXIT_SECONDS = 2.0  # a process that waits for a file server does not even end when it is killed


class Connection:
    """The socket of one writer process, and the job that is in its hands.

    Attributes:
        is_pending: Whether a job is neither saved nor has failed.
        error: Why the last job has failed, if it has.
    """

    def __init__(self, sock: socket.socket, process: subprocess.Popen[bytes], timeout: float):
        self._process = process
        self.is_pending = False
        self.error: CheckpointError | None = None
        self._socket = sock
        self._timeout = timeout
        self._received = b""
        self._name = self._step = ""
        self._heard: float | None = None  # None until somebody waits
        self._has_warned = False

    def send(self, job: Job, text: bytes, memory: int) -> None:
        self._name, self._step = f"the writer process of rank {job.rank}", f"step {job.step}"
        self.is_pending, self.error, self._heard, self._has_warned = True, None, None, False
        self._socket.settimeout(self._timeout)
        try:
            socket.send_fds(self._socket, [len(text).to_bytes(8, "little")], [memory])
            self._socket.sendall(text)
        except TimeoutError:
            self._give_up()
        except OSError:
            pass  # the process is dead, as `wait` will say

    def wait(self, seconds: float = math.inf) -> None:
        """Wait at most so long for the end of the pending job."""
        now = run_clock.now()
        deadline = now + seconds
        if self._heard is None:
            self._heard = now
        while self.is_pending and now < deadline:
            has_news = select.select([self._socket], [], [], min(deadline - now, LOOK))[0]
            now = run_clock.now()
            if has_news:
                self._heard = now
                self._receive()
            else:
                self._judge_silence(now - self._heard)

    def _judge_silence(self, seconds: float) -> None:
        if seconds > self._timeout:
            self._give_up()
        elif seconds > environment().warn_after and not self._has_warned:
            self._has_warned = True
            LOG.warning("%s has made no progress on %s for %.0f s", self._name, self._step, seconds)

    def _receive(self) -> None:
        data = b""
        with contextlib.suppress(OSError):
            data = self._socket.recv(1 << 16)
        self._received = (self._received + data).lstrip(b"\n")
        if not data:
            self._end_job(SaveFailed(f"{self._name} ended with {self._process.wait()}"))
        elif b"\n" in self._received:
            line, _, self._received = self._received.partition(b"\n")
            reply = json.loads(line)
            for warning in reply["warnings"]:
                LOG.warning("%s", warning)
            kind = Diverged if reply["diverged"] else SaveFailed
            self._end_job(kind(reply["error"]) if reply["error"] else None)

    def _give_up(self) -> None:
        self.kill()
        self.error = SaveFailed(
            f"{self._name} has made no progress on {self._step} for {self._timeout:g} s, and is "
            "killed; older checkpoints are untouched. Check the file system, or raise "
            "MPITRAIN_TIMEOUT"
        )

    def _end_job(self, error: CheckpointError | None) -> None:
        self.is_pending, self.error = False, error

    def kill(self) -> None:
        """End the process, and with it the pending job."""
        self.is_pending = False
        self._process.kill()
        self.close()

    @property
    def is_open(self) -> bool:
        return self._socket.fileno() >= 0 and self._process.poll() is None

    def close(self) -> None:
        """Wait for the pending job, and then for the end of the process."""
        self.wait()
        if self._socket.fileno() >= 0:
            with self._socket, contextlib.suppress(OSError):
                self._socket.shutdown(socket.SHUT_WR)  # a forked child may hold the socket too
            try:
                self._process.wait(EXIT_SECONDS)
            except subprocess.TimeoutExpired:
                self._process.kill()
