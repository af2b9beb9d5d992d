"""Ends in an exception's handler: PROGRAM CASE. It needs no torch."""

import os
import sys

import numpy

import mpitrain as mt
from mpitrain.runtime.preemption import outcome

comm = mt.init()


def step():
    comm.all_reduce(numpy.ones(4))


def diverge():
    raise mt.errors.Diverged("'weight' holds NaN")


def finally_communicates():
    try:
        if comm.rank == 1:
            raise OSError("image 4711 is truncated")
        step()
    finally:
        comm.barrier()


def finally_disagrees():
    try:
        if comm.rank == 1:
            raise OSError("image 4711 is truncated")
        step()
    except OSError as error:
        raise mt.errors.Disagreement("as from any other collective") from error


def recovers_and_fails_later():
    try:
        if comm.rank == 1:
            raise OSError("image 4711 is truncated")
    except OSError:
        comm.barrier()
    else:
        comm.barrier()
    step()
    if comm.rank == 0:
        raise mt.errors.Timeout("a later failure")
    step()


def diverges_after_a_warning():
    outcome.ask(os.environ["MPITRAIN_RUN_DIR"], outcome.REQUEUE, "warned of the time limit")
    while not mt.should_stop():
        pass
    try:
        diverge()
    finally:
        raise RuntimeError("cannot close the log")


def exits_in_the_handler():
    try:
        diverge()
    except mt.errors.Diverged:
        sys.exit(3)


def goes_back():
    try:
        diverge()
    except mt.errors.Diverged:
        comm.barrier()


globals()[sys.argv[1]]()
