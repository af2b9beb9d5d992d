"""Checkpoints are readable with the HDF5 tools that every cluster has, without a line of ours."""

import os
import re
import shutil
import subprocess

import pytest
import torch
from checkpoint_ranks import together

from mpitrain.checkpoint import Checkpoints
from mpitrain.checkpoint.format.dtypes import DTYPES

VALUES = [0.0, 1.0, 2.0, 0.5, 4.0, 8.0]  # exact in every type that has fractions


def tool(name, *arguments):
    """Run a tool of the HDF5 library; return what it prints."""
    if shutil.which(name) is None and "CI" not in os.environ:
        pytest.skip(f"there is no {name}: apt-get install hdf5-tools")
    done = subprocess.run([name, *arguments], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, ""), done
    return done.stdout


def tensors():
    """Return a tensor of each dtype, by its name."""
    return {name: torch.tensor(VALUES).to(getattr(torch, name)).reshape(2, 3) for name in DTYPES}


@pytest.fixture
def saved(tmp_path, request):
    model = torch.nn.Sequential(torch.nn.Linear(3, 2), torch.nn.BatchNorm1d(2))
    return together(
        2,
        lambda comm: Checkpoints(tmp_path, mode=request.param, comm=comm).save(
            5, model=model, extra=tensors()
        ),
    )[0]


@pytest.mark.parametrize("saved", ["shared"], indirect=True)
def test_h5ls_lists_every_dataset_with_its_shape(saved):
    lines = tool("h5ls", "-r", saved).splitlines()
    found = dict(re.split(r"\s+Dataset\s+", line) for line in lines if "Dataset" in line)
    assert found["/model/0.weight"] == "{2, 3}"
    assert found["/model/1.running_var"] == "{2}"
    assert found["/rng/torch_cpu"].startswith("{2, ")
    assert all(found[f"/extra/{name}"] == "{2, 3}" for name in DTYPES)
    assert {"/documents/model", "/integrity/crc32", "/integrity/seal"} <= set(found)


@pytest.mark.long
@pytest.mark.parametrize("saved", ["shared"], indirect=True)
@pytest.mark.parametrize("name", DTYPES)
def test_h5dump_prints_the_numbers_of_every_dtype(saved, name):
    printed = tool("h5dump", "-y", "-w", "0", "-d", f"/extra/{name}", saved)
    data = re.search(r"DATA \{(.*?)\n   \}", printed, re.DOTALL)[1]
    if "complex" in name:
        numbers = [float(real) for real in re.findall(r"\{\s*([\d.]+),\s*0\s*\}", data)]
    else:
        text = data.replace("TRUE", "1").replace("FALSE", "0")
        numbers = [float(number) for number in re.findall(r"[\d.]+", text)]
    assert numbers == tensors()[name].to(torch.complex128).real.flatten().tolist()


@pytest.mark.parametrize("saved", ["shared"], indirect=True)
def test_h5dump_prints_documents_and_attributes_as_text(saved):
    assert '"created":' in tool("h5dump", "-d", "/documents/provenance", saved).replace('\\"', '"')
    assert "(0): 5" in tool("h5dump", "-a", "/step", saved)


@pytest.mark.parametrize("saved", ["shared", "sharded"], indirect=True)
def test_h5dump_reads_whole_files(saved):
    files = (
        [saved]
        if os.path.isfile(saved)
        else [os.path.join(saved, name) for name in os.listdir(saved)]
    )
    assert len(files) in (1, 3)
    for path in files:
        assert tool("h5dump", path).startswith("HDF5")
