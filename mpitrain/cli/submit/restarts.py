"""Checks the options of restarts and spare nodes against the site and the kind of job."""

import re
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from mpitrain.errors import UsageError

if TYPE_CHECKING:
    from mpitrain.cli.submit.plan import Run, Site

KEYS = ("max_restarts", "spare_nodes", "min_nodes", "standby")
KINDS = ("train", "chain")  # that train under `mpitrain launch`
MEASURING = ("preflight", "bench", "scaling")  # these ignore the keys of the configuration
NEEDS_RESTARTS = "it has no effect without restarts; give --max-restarts too"


def with_flags(run: Run, kind: str, flags: Mapping[str, Any]) -> Run:
    """Return `run` with the flags that were given in place of its keys. Raises UsageError."""
    given = {key: flags[key] for key in KEYS if flags[key] is not None}
    for key, value in given.items():
        if key != "standby" and value < (least := int(key == "min_nodes")):
            raise UsageError(f"{_flag(key)}={value}: give at least {least}")
        if value and kind in MEASURING:
            raise UsageError(f"{_flag(key)}={value!r}: --kind={kind} does not train; leave it out")
    run = replace(run, **given)
    if kind in MEASURING:
        return replace(run, spare_nodes=0)
    return run


def values(run: Run, site: Site, site_name: str, nodes: int, kind: str) -> dict[str, Any]:
    """Return what the templates need to know of restarts. Raises UsageError."""
    found = {key: 0 if kind in MEASURING else getattr(run, key) for key in KEYS}
    if found["min_nodes"] == nodes:
        found["min_nodes"] = 0
    for key, value in found.items():
        if not value:
            continue
        if problem := _find_problem(key, run, site, site_name, nodes=nodes, kind=kind):
            raise UsageError(f"{key}={value!r} ({_flag(key)}): {problem}")
    replaces_nodes = kind in KINDS and site.scheduler == "slurm" and not site.launch_by
    return {**found, "replaces_nodes": replaces_nodes}


def _find_problem(key: str, run: Run, site: Site, site_name: str, nodes: int, kind: str) -> str:
    """Return why this job cannot use the value of `key`, with the remedy; '' if it can."""
    if key != "standby" and getattr(run, key) < 0:
        return "give a number that is not negative"
    if kind not in KINDS:
        return f"--kind={kind} runs without `mpitrain launch`, so it can only requeue; leave it out"
    if key == "standby":
        return _find_standby_problem(run, site, site_name)
    if key == "spare_nodes":
        return _find_spare_nodes_problem(run, site, site_name, kind)
    if key == "min_nodes":
        return _find_min_nodes_problem(run, site, site_name, nodes)
    return ""


def _find_standby_problem(run: Run, site: Site, site_name: str) -> str:
    if not all(part.isidentifier() for part in re.split("[,.]", run.standby)):
        return "give module names with commas between them, such as torch,torch._dynamo"
    if site.launch_by:
        return f"it does not work with the launch_by of {site_name}; remove one of the two"
    return "" if run.max_restarts else NEEDS_RESTARTS


def _find_spare_nodes_problem(run: Run, site: Site, site_name: str, kind: str) -> str:
    if problem := _find_replacement_problem(run, site, site_name):
        return problem
    if kind == "chain" and not run.max_restarts:
        return NEEDS_RESTARTS
    return ""


def _find_min_nodes_problem(run: Run, site: Site, site_name: str, nodes: int) -> str:
    if problem := _find_replacement_problem(run, site, site_name):
        return problem
    if run.min_nodes > nodes:
        return f"only {nodes} nodes train; give at most {nodes}, or raise --nodes"
    return "" if run.max_restarts else NEEDS_RESTARTS


def _find_replacement_problem(run: Run, site: Site, site_name: str) -> str:
    """Return why the site cannot replace or leave out a failed node; '' if it can."""
    if site.scheduler != "slurm":
        return (
            f"nodes are replaced only under Slurm, and {site_name} has {site.scheduler}; leave it "
            "out, --max-restarts works without it"
        )
    if site.launch_by and run.max_restarts:
        return f"the launch_by of {site_name} decides where the ranks run; remove one of the two"
    return ""


def check_script(text: str, values: Mapping[str, Any], template: Path) -> None:
    """Raise UsageError if a user's copy of the templates has dropped the restarts."""
    lines = [f"max_restarts={values['max_restarts']}", "restart_options="]
    if values["replaces_nodes"]:
        lines.append("#SBATCH --no-kill")
    missing = [line for line in lines if not re.search(f"(?m)^ *{line}", text)]
    if values["max_restarts"] and missing:
        raise UsageError(
            f"max_restarts={values['max_restarts']}: {template} does not use it (the script lacks "
            f"{missing[0]!r}); copy the templates from mpitrain again"
        )


def _flag(key: str) -> str:
    return "--" + key.replace("_", "-")
