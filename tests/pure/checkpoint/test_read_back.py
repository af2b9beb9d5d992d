"""Small tensors share the work of the read-back, and each is still checked."""

from unittest import mock

import h5py
import numpy
import pytest
import torch

from mpitrain.checkpoint import Checkpoints
from mpitrain.checkpoint.format import hdf5
from mpitrain.checkpoint.reading.verify import read_back
from mpitrain.checkpoint.storage import files
from mpitrain.errors import Damaged


@pytest.fixture
def path(tmp_path):
    model = torch.nn.ParameterList(torch.full((30, 30), float(value)) for value in range(60))
    with Checkpoints(tmp_path) as checkpoints:
        return checkpoints.save(1, model=model)


def test_tensors_of_one_shape_share_a_comparison_and_their_reads(path):
    def read_direct(descriptor, offset, nbytes):  # also where there is no O_DIRECT
        files.read_at(descriptor, data := bytearray(nbytes), offset)
        return data

    with (
        mock.patch.object(hdf5, "_compare", wraps=hdf5._compare) as compare,
        mock.patch.object(files, "read_direct", wraps=read_direct) as read,
    ):
        read_back(path)
    assert sum(call.args[1].startswith("/model/") for call in compare.call_args_list) == 1
    assert 2 <= read.call_count < 10


def test_damage_to_one_of_many_like_tensors_is_found(path):
    with h5py.File(path, "r+") as file:
        file["model/50"][29, 29] = 0
    with pytest.raises(Damaged, match="/model/50 do not match"):
        read_back(path)
    with h5py.File(path, "r+") as file:
        file["model/40"].attrs.modify("dtype", numpy.bytes_("int32"))
    with pytest.raises(Damaged, match="/model/40 has the dtype 'int32'"):
        read_back(path)
