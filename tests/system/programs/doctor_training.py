"""Runs `doctor --train` with a small benchmark: doctor_training.py SETUP OPTION...

Run by path, it is a rank of the doctor, which launches it as a module for the trial. SETUP is
"lost_gpus" or a function below. The adapters count as not installed, because of their slow imports.
"""

import faulthandler
import os
import runpy
import socket
import sys
import threading
from pathlib import Path

from mpitrain.cli.launcher import tree
from mpitrain.runtime import launch

RANK = launch.identity().rank


def doctor(setup, *options):
    from mpitrain.cli.doctor import facts, main, training

    if setup == "lost_gpus":
        socket.gethostname = lambda: f"node{RANK}"
        facts.torch_facts = lambda: {"gpus": ("a",) if RANK == 0 else ()}
    elif setup == "two_gpu_nodes":  # as in containers, where a launch stays on rank 0's node
        training.nested_launch.placements = lambda ranks: [(1, ["--hosts", "localhost:1"])]
        prepare(setup)
    else:
        facts.torch_facts = dict  # saves importing torch
    training.TRIAL, os.environ["SETUP"] = Path(__file__).stem, setup
    os.environ["PYTHONPATH"] = f"{Path(__file__).parent}:{os.environ.get('PYTHONPATH', '')}"
    os.environ["DOCTOR_ID"] = launch.launch_name()
    return main.main(["--train", *options])


def two_gpu_nodes():
    from stand_in import kernels

    os.environ.update(MPIR_CVAR_NUM_CLIQUES="2", MPIR_CVAR_CLIQUES_BY_BLOCK="1")
    os.environ["GROUP_RANK"] = str(RANK)
    kernels.everywhere()


def faults():
    """A gradient that is 1 % too large, a lost checkpoint, an unused method, and a hang."""
    from mpitrain.cli.doctor import training_loops

    own_loop, ddp = training_loops.LOOPS["own loop"], training_loops.LOOPS["ddp"]
    deadlines, set_deadline = [], faulthandler.dump_traceback_later

    def wrong_own_loop(stage, model):
        if not stage.method and RANK == 1:
            model.second.bias.register_hook(lambda grad: 1.01 * grad)
        if "compressor" in stage.method:
            stage = stage._replace(folder=stage.folder / str(stage.steps))
        own_loop(stage, model)

    def hang(stage, model):
        if RANK == 1:
            seconds, options = deadlines[-1]
            set_deadline(seconds / 1000, **options)  # the check's own deadline, sooner
        threading.Event().wait()

    faulthandler.dump_traceback_later = lambda seconds, **rest: deadlines.append((seconds, rest))
    training_loops.LOOPS["own loop"], training_loops.LOOPS["fsdp2"] = wrong_own_loop, hang
    training_loops.LOOPS["ddp"] = lambda stage, model: ddp(stage._replace(method={}), model)


def prepare(setup):
    from mpitrain.cli.bench import models
    from mpitrain.cli.doctor import training_loops

    for name in "gpt_small", "gpt_small_1":
        models.MODELS[name] = models.mlp, {"layers": 1, "width": 64}
    training_loops.find_spec = lambda name: None
    globals()[setup]()


def trial(setup):
    assert tree.is_member(os.getpid(), os.environ["DOCTOR_ID"]), "it could outlive the doctor"
    assert os.environ["MASTER_ADDR"] == "127.0.0.9", "the user's address is lost"
    prepare(setup)
    runpy.run_module("mpitrain.cli.doctor.training_trial", run_name="__main__")


if __name__ == "__main__":
    sys.exit(trial(os.environ["SETUP"]) if __spec__ else doctor(*sys.argv[1:]))
