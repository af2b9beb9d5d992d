"""torch's own tests of torch.distributed, which its wheel contains, with our groups.

Each runs under two names, for torch chooses by the name which of them a backend can pass: "mpi",
and "gloo", which stands for ours here. Those for GPUs are skipped by torch itself.
"""

import contextlib
import importlib.util
import os
import sys
import tempfile
import types
import unittest
from datetime import timedelta
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
import torch.distributed.distributed_c10d as c10d

from mpitrain import backend
from mpitrain.backend import registration
from mpitrain.backend.c10d import arguments_of

NAMES = ("mpi", "gloo")
TIMEOUT = timedelta(seconds=20)
GPU = "works on a GPU, without asking for one"
LEFT_OUT = {  # (test, name of the backend or "" for both): why
    ("test_SyncBatchNorm_process_group", ""): "needs torchvision",
    ("test_batch_isend_irecv_mixed_backend_err", ""): "needs NCCL",
    ("test_batch_isend_irecv_op_err", ""): GPU,
    ("test_all_to_all_cuda", ""): GPU,
    ("test_all_to_all_cuda_complex", ""): GPU,
    ("test_all_to_all_full_group_cuda", ""): GPU,
    ("test_all_to_all_group_cuda", ""): GPU,
    ("test_ddp_logging_data_cpu", "gloo"): "wants the name that C++ takes for gloo's class",
}
FOUR = {"test_new_subgroups_with_group_param"}  # takes ranks 0 to 3 for granted


def suite(name):
    """Return torch's module as it is for the backend `name`."""
    os.environ["BACKEND"] = name
    path = Path(torch.__file__).parent / "testing/_internal/distributed/distributed_test.py"
    spec = importlib.util.spec_from_file_location(f"distributed_test_{name}", path)
    module = sys.modules[spec.name] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def prepare():
    """Let torch's test modules load, and take "mpi" for a backend that can do what it can."""
    if importlib.util.find_spec("expecttest") is None:  # compares texts; no test here does
        sys.modules["expecttest"] = types.SimpleNamespace(TestCase=unittest.TestCase, ACCEPT=False)
    if not hasattr(dist.Backend, "MPITRAIN"):
        backend.register()
    from torch.testing._internal.common_distributed import DistTestCases

    for feature in ("ddp", "subgroup"):
        DistTestCases.backend_feature[feature].add("mpi")
    DistTestCases.skip_collective["allgather_coalesced"].discard("mpi")


if "MPITRAIN_LAUNCH" not in os.environ:
    pytest.skip("runs in ranks: see tests/run.py", allow_module_level=True)
prepare()
SUITES = {name: suite(name) for name in NAMES}
CASES = {
    name: type(
        "Case", (module.TestDistBackend, module.DistributedTest._DistTestBase), {"__test__": False}
    )
    for name, module in SUITES.items()
}
TESTS = [
    (name, test) for name in NAMES for test in sorted(dir(CASES[name])) if test.startswith("test_")
]


class Ours(type):
    """What says that one of our groups is a ProcessGroupGloo."""

    def __instancecheck__(cls, thing):
        return hasattr(thing, "rank_set")


class Gloo(metaclass=Ours):
    """Our group under the name of gloo."""

    def __new__(cls, store, rank, size, timeout, **_):
        ranks = arguments_of("_new_process_group_helper")["global_ranks_in_group"]
        group = registration._create_group("gloo", list(ranks), timeout)
        group.options = types.SimpleNamespace()
        group._set_sequence_number_for_group = lambda: None
        group.getBackendName = lambda: "mpitrain"  # by "gloo" C++ takes it for that class
        return group


@pytest.fixture(scope="module")
def folder(request):
    """The folder in which torch's tests meet, the same on all ranks."""
    with tempfile.TemporaryDirectory() as own:
        shared = request.config.ranks.gather(own, 30)[0]
        if shared == own:
            for name in ("barrier", "test_dir", "init_dir"):
                Path(own, name).mkdir()
        os.environ["TEMP_DIR"] = shared
        request.config.ranks.gather("made", 30)
        yield Path(shared)
        request.config.ranks.gather("left", 30)


@contextlib.contextmanager
def under(name):
    """Let `name` mean our groups."""
    before = c10d.ProcessGroupGloo
    if name == "gloo":
        c10d.ProcessGroupGloo = Gloo
    try:
        yield
    finally:
        c10d.ProcessGroupGloo = before


@pytest.mark.parametrize("name, test", TESTS)
def test_of_torch(name, test, folder, request):
    why = LEFT_OUT.get((test, "")) or LEFT_OUT.get((test, name))
    if why or (test in FOUR and request.config.ranks.size < 4):
        pytest.skip(why or "needs 4 ranks")
    ranks, module, kind = request.config.ranks, SUITES[name], CASES[name]
    os.environ["BACKEND"] = name
    if ranks.rank == 0:
        module.Barrier.init()
    module.Barrier.barrier_id = 0
    ranks.gather("begin", 60)
    case = kind(test)
    case.rank, case.file_name = ranks.rank, str(folder / "unused")
    with under(name):
        dist.init_process_group(name, timeout=TIMEOUT)
        try:
            torch.manual_seed(1234)
            getattr(kind, test)(case)
        except (SystemExit, unittest.SkipTest) as reason:
            pytest.skip(f"torch: {reason}")
        finally:
            if dist.is_initialized():
                dist.destroy_process_group()
