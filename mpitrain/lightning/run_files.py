"""Knows which checkpoint files belong to a run, and keeps it from deleting any others.

Several runs may share a `default_root_dir` or the folder of a `ModelCheckpoint`. Each file that the
strategy saves therefore gets a label in the root's `checkpoints.json`:

    run       an id, which a start inherits if it loads the newest checkpoint of that run
    step      the trainer's `global_step`
    restarts  the job's `launch.restart_counts`
    program   digests by which an automatic restart knows the `fit` that saved the file

A file with a label holds no NaN. Files without one, as of 0.5.0, count as those of the run "".
Another run's file moves into a subfolder `other-run-*` where it would be overwritten or removed.
"""

from __future__ import annotations

import json
import os
import secrets
from contextlib import suppress
from typing import Any

from mpitrain.checkpoint.storage import aside, fence
from mpitrain.checkpoint.storage.claims import Claims
from mpitrain.checkpoint.storage.directory import Directory
from mpitrain.runtime import launch
from mpitrain.utils.log import get_logger

from .framework import get_filesystem
from .history import exists, listed_name, read_history, replace_text

LOG = get_logger(__name__)
LABELS = "checkpoints.json"
STOPPED = "stopped-step="  # how the name of a checkpoint at a stop begins
FINISHED = "finished-step="  # and of one at the end of training
LATEST = "latest-step="  # and of one after an epoch, if the program saves only its best model


def read_labels(root: str) -> dict[str, Any]:
    """Return the labels by the `listed_name` of their files."""
    path = os.path.join(root, LABELS)
    with suppress(ValueError):  # the files then count as those of an older release
        return dict(json.loads(get_filesystem(root).read_text(path))) if exists(path) else {}
    return {}


def label_of(labels: dict[str, Any], root: str, path: str) -> dict[str, Any]:
    """Return the label of a file, or of the one that it links to; {} if there is none."""
    if "://" not in path and os.path.islink(path):
        path = os.path.join(os.path.dirname(path), os.readlink(path))
    return dict(labels.get(listed_name(root, path), {}))


class RunFiles:
    """The files of one `fit`, on rank 0.

    Attributes:
        program: Its entry in the labels; see `restart.identify_program`.
        diverged: The files that this start has passed over, which move aside at its first save.
    """

    def __init__(self, root: str) -> None:
        self.root = root
        self.run = secrets.token_hex(6)
        self.program: list[str] = []
        self.diverged: list[str] = []
        self._written: dict[str, Any] = {}  # their labels; another job may rewrite the list
        self._claims: dict[str, Claims] = {}  # by directory
        self._has_saved = False

    def claim(self, directory: str) -> None:
        """Refuse saves while another job saves in `directory`, from which this program resumes."""
        if "://" not in directory and directory not in self._claims:
            self._claims[directory] = Claims(Directory(directory))
            self._claims[directory].begin()

    def release(self) -> None:
        while self._claims:
            self._claims.popitem()[1].release()

    def continue_from(self, path: str, automatic: bool) -> bool:
        """Join the run that saved `path`, unless this start branches from it. Return which."""
        labels = read_labels(self.root)
        label = label_of(labels, self.root, path)
        history = read_history(self.root)
        if automatic:
            joins = True
        elif label:
            later = (label_of(labels, self.root, each) for each in history)
            steps = [each["step"] for each in later if each.get("run") == label["run"]]
            joins = label["step"] >= max(steps, default=0)
        else:
            joins = bool(history) and os.path.realpath(history[-1]) == os.path.realpath(path)
        self.run = label.get("run", "") if joins else secrets.token_hex(6)
        return joins

    def make_room(self, path: str) -> None:
        """Get ready to write a sound checkpoint to `path`. Raises SaveFailed."""
        fence.check(f"save {path}")
        for directory, claims in self._claims.items():
            os.makedirs(directory, exist_ok=True)
            claims.check(os.path.basename(path))
        while self.diverged:
            _move_aside(self.diverged.pop(), aside.DIVERGED)
        if not self._owns(path):
            _move_aside(path, aside.OTHER_RUN)

    def note_save(self, path: str, step: int) -> None:
        label = {"run": self.run, "step": step, "program": self.program}
        self._written[listed_name(self.root, path)] = label | {"restarts": launch.restart_counts()}
        labels = read_labels(self.root)
        if not self._has_saved:
            labels = {name: x for name, x in labels.items() if self._exists(name)}
        self._has_saved = True
        self._write(labels)

    def may_remove(self, path: str) -> bool:
        """Return whether the file is this run's to delete. If not, it has been moved aside."""
        is_own = self._owns(path)
        if not is_own:
            _move_aside(path, aside.OTHER_RUN)
        name, labels = listed_name(self.root, path), read_labels(self.root)
        self._written.pop(name, None)
        if labels.pop(name, None) is not None:
            self._write(labels)
        return is_own

    def own_among(self, paths: list[str]) -> list[str]:
        labels = read_labels(self.root) | self._written
        return [x for x in paths if label_of(labels, self.root, x).get("run", "") == self.run]

    def _owns(self, path: str) -> bool:
        return bool(self.own_among([path]))

    def _exists(self, name: str) -> bool:
        return exists(name if "://" in name else os.path.join(self.root, name))

    def _write(self, labels: dict[str, Any]) -> None:
        try:
            replace_text(self.root, LABELS, json.dumps(labels | self._written))
        except OSError as error:  # a program that saves elsewhere may have a read-only root
            LOG.info("cannot label the checkpoints in %r: %s", self.root, error)


def _move_aside(path: str, reason: str) -> None:
    if not exists(path):
        return
    directory, name = os.path.split(path)
    if "://" in path:
        folder = f"{directory}/{reason}-{secrets.token_hex(4)}"
        get_filesystem(path).mv(path, f"{folder}/{name}", recursive=True)
    else:
        folder = aside.move_aside(directory or ".", [name], reason)
    LOG.warning("moved %r, which this run does not continue, to %r", path, folder)
