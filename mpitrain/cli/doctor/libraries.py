"""Finds the private names that the installed libraries lack, and their untested versions."""

import importlib
import json
import re
import subprocess
import sys
from importlib.util import find_spec

from mpitrain.utils.private_names import FEATURES, LIBRARIES, find_problem

SECONDS = 120


def gather() -> dict[str, list[str]]:
    """Return the fields of `doctor.main.Facts`, from a child process: an import may crash."""
    command = [sys.executable, "-c", f"import {__name__} as this; this.report()"]
    try:
        output = subprocess.check_output(command, stderr=subprocess.DEVNULL, timeout=SECONDS)
        return dict(json.loads(output.splitlines()[-1]))
    except (subprocess.SubprocessError, ValueError) as error:
        return {"missing": [f"not known: importing the libraries failed ({type(error).__name__})"]}


def report() -> None:
    missing, untested = [], []
    for name in filter(find_spec, LIBRARIES):
        module, tested = LIBRARIES[name]
        try:
            version = importlib.import_module(name).__version__
            if _release(version) > _release(tested):
                untested.append(f"{name} {version} is newer than the tested {tested}")
            importlib.import_module(module)
        except Exception as error:
            missing.append(f"mpitrain cannot use {name}: {type(error).__name__}: {error}")
    for feature, names in list(FEATURES.items()):
        libraries = {re.split("[.:]", owner)[0] for owner, _ in names}
        if all(map(find_spec, libraries)) and (problem := find_problem(feature)):
            missing.append(problem)
    print("\n" + json.dumps({"missing": missing, "untested": untested}))


def _release(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)[:2]]
