"""`mpitrain ckpt rollback` for a Trainer's `output_dir` and a Lightning `default_root_dir`.

It imports neither framework. `transformers.checkpoints`, `transformers.output_dir`,
`lightning.history` and `lightning.run_files` describe the files.
"""

import json
import os
import pickletools
import re
import shutil
import zipfile
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any

from mpitrain.checkpoint.storage import aside
from mpitrain.errors import UsageError
from mpitrain.utils import filesystem

TRAINER_STATE = "trainer_state.json"
HISTORY, LABELS = "checkpoints.txt", "checkpoints.json"
RESTART = "_restart.json"  # it says that the run has finished


def is_trainer_directory(path: str) -> bool:
    return any(Path(path).glob(f"checkpoint-*/{TRAINER_STATE}"))


def is_lightning_directory(path: str) -> bool:
    return Path(path, HISTORY).is_file()


def roll_back_trainer(path: str, step: int) -> str:
    """Move `_final` and the checkpoints after `step` aside; return a line that says so."""
    root = Path(path)
    folders = [x for x in root.iterdir() if re.fullmatch(r"checkpoint-\d+", x.name)]
    steps = {folder: int(folder.name.removeprefix("checkpoint-")) for folder in folders}
    starts = {folder: _trainer_start(folder) for folder in folders}
    _require(path, step, [steps[folder] for folder in folders if starts[folder] is not None])
    start = starts[root / f"checkpoint-{step}"] or 0
    # A resume takes the one that was written last, which may have a lower step.
    later = [x for x in sorted(folders, key=steps.__getitem__) if steps[x] > step]
    later += [x for x in folders if steps[x] < step and (starts[x] or 0) > start]
    later += root.glob("_final")
    if not later:
        return _report(step, [], "")
    (root / "_mpitrain").mkdir(exist_ok=True)
    names = [folder.name for folder in later]
    markers = [name.replace("checkpoint-", ".saving-") for name in names if name != "_final"]
    folder = aside.move_aside(root, [*names, *markers, RESTART], f"_mpitrain/{aside.ROLLBACK}")
    return _report(step, names, folder)


def _trainer_start(folder: Path) -> int | None:
    """Return the number of the start that wrote a checkpoint, or None if it is incomplete."""
    try:
        state = json.loads((folder / TRAINER_STATE).read_bytes())
    except FileNotFoundError, NotADirectoryError, ValueError:
        return None
    return int((state.get("stateful_callbacks") or {}).get("mpitrain", {}).get("start", 0))


def roll_back_lightning(path: str, step: int) -> str:
    """Move the latest run's files after `step` aside; return a line that says so."""
    root = Path(path)
    listed = [x for x in (root / HISTORY).read_text().splitlines() if (root / x).exists()]
    labels: dict[str, Any] = {}
    with suppress(FileNotFoundError):
        labels = json.loads((root / LABELS).read_bytes())
    steps = {}  # of the run that was saved last, with the files that hold only weights
    run = labels.get(listed[-1], {}).get("run", "") if listed else ""
    for name in dict.fromkeys([*listed, *labels]):
        label = labels.get(name, {})
        if label.get("run", "") == run and (root / name).exists():
            steps[name] = label["step"] if label else _read_global_step(root / name)
    _require(path, step, [steps[name] for name in listed if name in steps])
    target = [name for name in listed if steps.get(name) == step][-1]
    later = [name for name in steps if steps[name] > step]

    # The list changes first, so the run resumes from the target even if this is interrupted.
    kept = [name for name in listed if name != target and name not in later]
    filesystem.replace_file(root / HISTORY, "".join(f"{x}\n" for x in [*kept, target]).encode())
    if not later:
        return _report(step, [], "")
    folder = aside.new_folder(root, aside.ROLLBACK)
    for name in later:
        _move_lightning_file(root / name, Path(folder, name.lstrip("/")), root / target)
        if labels.pop(name, None) and (root / name).exists() and target in labels:
            labels[name] = labels[target]
    if labels:
        filesystem.replace_file(root / LABELS, json.dumps(labels).encode())
    with suppress(FileNotFoundError):
        os.rename(root / RESTART, Path(folder, RESTART))
    return _report(step, later, folder)


def _move_lightning_file(source: Path, destination: Path, target: Path) -> None:
    """Move a checkpoint. What `ckpt_path="last"` would have loaded becomes `target`."""
    links = [x for x in source.parent.iterdir() if x.is_symlink()]
    links = [link for link in links if link.resolve() == source.resolve()]
    destination.parent.mkdir(parents=True, exist_ok=True)
    shutil.move(source, destination)
    for link in links:
        link.unlink(missing_ok=True)
        link.symlink_to(os.path.relpath(target, link.parent))
    if re.fullmatch(r"last(-v\d+)?", source.stem) and not source.exists():
        (shutil.copytree if target.is_dir() else shutil.copyfile)(target, source)


def _read_global_step(path: Path) -> int:
    """Return the step of a Lightning checkpoint without unpickling it, or -1 if it is damaged."""
    with suppress(zipfile.BadZipFile, IsADirectoryError), zipfile.ZipFile(path) as archive:
        name = next((x for x in archive.namelist() if x.endswith("/data.pkl")), None)
        operations = pickletools.genops(archive.read(name)) if name else ()
        values = (value for code, value, _ in operations if "PUT" not in code.name)
        if "global_step" in values:  # which leaves the iterator after that key
            return int(next(values) or 0)
    return -1


def _require(path: str, step: int, steps: Iterable[int]) -> None:
    found = sorted({each for each in steps if each >= 0})
    if step not in found:
        listed = ", ".join(map(str, found)) or "none"
        raise UsageError(f"{path!r} has no checkpoint of step {step}; its steps are: {listed}")


def _report(step: int, moved: list[str], folder: str) -> str:
    later = f"moved {', '.join(moved)} to {folder}" if moved else "there is no later checkpoint"
    return f"the run resumes from step {step}; {later}"
