"""Runs that were made: in a file, so that another picture, or another link, needs no training.

One line of JSON each: what was asked, and what came of it. A run that was broken off has none; a
line that a full disk or a kill has cut is taken out.
"""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any

from mpitrain.cli.compare.train import Run
from mpitrain.errors import UsageError


class Runs:
    """Those in the file `path`; '' for no file."""

    def __init__(self, path: str) -> None:
        self._path = Path(path) if path else None
        self._known: dict[str, Run] = {}
        if self._path is None:
            return
        if not self._path.exists():
            if not os.access(self._path.parent, os.W_OK):  # now, not when the first run is made
                raise UsageError(
                    f"--runs {path}: {str(self._path.parent)!r} is no folder to write "
                    "to; give a file in another one"
                )
            return
        try:
            *lines, cut = self._path.read_text().split("\n")
            for line in lines:
                asked, run = json.loads(line)
                self._known[key(asked)] = Run(*run)
            if cut and not cut.startswith("[{"):
                raise ValueError(cut[:40])
            if cut:
                os.truncate(self._path, self._path.stat().st_size - len(cut))
        except OSError as error:
            raise UsageError(f"--runs {path}: {error.strerror}; give another file") from None
        except (ValueError, TypeError) as error:
            raise UsageError(
                f"--runs {path}: not written by this command ({error}); give another name"
            ) from None

    def find(self, asked: dict[str, Any]) -> Run | None:
        """Return the run that was `asked` for, if it is there."""
        return self._known.get(key(asked))

    def keep(self, asked: dict[str, Any], run: Run) -> None:
        """Add a run."""
        self._known[key(asked)] = run
        if self._path is not None:
            with self._path.open("a") as file:
                file.write(json.dumps([asked, run]) + "\n")


def key(asked: dict[str, Any]) -> str:
    """Return what is asked for as a word."""
    return json.dumps(asked)
