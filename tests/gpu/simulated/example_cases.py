"""Runs programs one after the other in every rank: example_cases.py "PROGRAM ARGUMENT..." ...

NAME.RANK.pt records what each has trained, and where. Nothing here selects a GPU or starts MPI,
because that is the programs' task.
"""

import gc
import runpy
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch.optim.optimizer import register_optimizer_step_pre_hook

ROOT = Path(__file__).resolve().parents[3]
# Last, so that they add only what this environment lacks.
sys.path += map(str, ROOT.glob(".venv/recipes/lib/python*/site-packages"))
sys.path += map(str, ROOT.glob(".venv/lib/python*/site-packages"))


def copy_to_host(parameter):
    local = parameter.to_local() if hasattr(parameter, "to_local") else parameter
    return local.detach().to("cpu", copy=True).flatten()


def run(program):
    """Return the devices and values of the parameters that the program's optimizers update."""
    initial, devices, backends = {}, set(), set()

    def note_step(optimizer, *_):
        backends.add(str(dist.get_backend()) if dist.is_initialized() else None)
        for group in optimizer.param_groups:
            devices.update(str(p.device) for p in group["params"])
            initial.update({p: copy_to_host(p) for p in group["params"] if p not in initial})

    for file in program.parent.glob("*.py"):
        sys.modules.pop(file.stem, None)  # each program gets a new `task.net`
    sys.path[0] = str(program.parent)
    with register_optimizer_step_pre_hook(note_step):
        try:
            runpy.run_path(str(program), run_name="__main__")
        except SystemExit as ending:
            assert not ending.code, ending
    return {
        "devices": devices,
        "backends": backends,
        "initial": torch.cat(list(initial.values())),
        "final": torch.cat([copy_to_host(p) for p in initial]),
    }


def reset(number):
    """Make the next program create its own process group, with new keys in the store."""
    if dist.is_initialized():
        dist.destroy_process_group()
    dist.distributed_c10d._world.group_count = 100 * number
    if state := sys.modules.get("accelerate.state"):
        state.AcceleratorState._reset_state(reset_partial_state=True)


if __name__ == "__main__":
    gc.disable()  # collections take much of the time of the imports
    sys.modules["triton"] = None  # TRL would use it, and the simulated GPUs run no machine code
    store, rank, _ = next(dist.rendezvous("env://"))  # its server outlives each process group
    for number, command in enumerate(sys.argv[1:]):
        reset(number)
        sys.argv = command.split()
        program = Path(sys.argv[0]).resolve()
        torch.save(run(program), f"{program.stem}.{rank}.pt")
        gc.freeze()  # the frameworks collect explicitly
