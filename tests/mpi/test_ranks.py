"""Data, checkpoints and stopping take the same `comm`, and never work alone in silence."""

import h5py
import pytest
import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, TensorDataset

import mpitrain as mt
from mpitrain.checkpoint.reading.verify import verify_file
from mpitrain.comm import stopping, world
from mpitrain.errors import UsageError

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.long]


@pytest.fixture(scope="module")
def gloo(comm):
    dist.init_process_group("mpitrain")
    yield dist.new_group(backend="gloo")
    dist.destroy_process_group()


@pytest.fixture
def callers(gloo, shared_path, tmp_path, recwarn, monkeypatch):
    """Functions that take `comm`, and return whether they have worked with other ranks."""

    def checkpoints(comm):
        is_alone = comm == "self" or world.launch.by_torchrun()
        with mt.Checkpoints(tmp_path if is_alone else shared_path, comm=comm) as saver:
            return verify_file(str(saver.save(1))).world_size > 1

    def check_data(comm):
        try:
            mt.check_data(DataLoader(TensorDataset(torch.zeros(4))), comm=comm)
        except mt.errors.UsageError as error:
            if "same batches" not in str(error):
                raise
            return True
        return False

    def should_stop(comm):
        monkeypatch.setattr(stopping, "_comms", {})
        mt.should_stop(comm=comm)
        (found,) = stopping._comms.values()
        found.control.ending.end_training(finished=False)
        found.control.ending.close()
        return found.size > 1

    def dataset(comm):
        with h5py.File(path := tmp_path / f"{dist.get_rank()}.h5", "w") as file:
            file["x"] = [1]
        try:
            return not len(mt.HDF5Dataset(path, "x", comm=comm, stage=tmp_path / "local"))
        except mt.errors.Error as error:
            if "the same on all ranks" not in str(error):
                raise
        return True

    return {
        "Sampler": lambda comm: mt.Sampler(64, 1, comm=comm).size > 1,
        "Loop": lambda comm: mt.Loop(torch.nn.Identity(), comm=comm).state_dict()["ranks"] > 1,
        "check_data": check_data,
        "Checkpoints": checkpoints,
        "should_stop": should_stop,
        "HDF5Dataset": dataset,
    }


NAMES = ["Sampler", "Loop", "check_data", "Checkpoints", "should_stop", "HDF5Dataset"]


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("kind", ["Communicator", "gloo", "self"])
def test_all_take_the_same_values(comm, gloo, callers, name, kind):
    value = {"Communicator": comm, "gloo": gloo, "self": "self"}[kind]
    assert callers[name](value) == (kind != "self")
    with pytest.raises(UsageError, match="comm=-100: give a torch process group"):
        callers[name](dist.GroupMember.NON_GROUP_MEMBER)


@pytest.mark.parametrize("name", NAMES[:4])
@pytest.mark.parametrize("torchrun", [False, True])
def test_without_init_all_take_part_but_checkpoints_under_torchrun(
    callers, name, torchrun, monkeypatch
):
    monkeypatch.setattr(world, "is_initialized", lambda: False)
    if torchrun:
        monkeypatch.setenv("TORCHELASTIC_RUN_ID", "1")
        outside_mpi = world.launch.identity({})
        monkeypatch.setattr(world.launch, "identity", lambda: outside_mpi)
    assert callers[name](None) != (torchrun and name == "Checkpoints")
