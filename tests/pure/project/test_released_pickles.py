"""Whole objects that a release has pickled load and work.

released/pickles/COMMIT.pickle holds each object as bytes, beside what it gave in that release. To
add a release, run this file with it on 2 ranks, in an empty folder:
`mpirun -n 2 python test_released_pickles.py COMMIT`. Never write a file anew.
"""

import dataclasses
import importlib
import pickle
import sys
from pathlib import Path

import h5py
import numpy
import pytest
import torch
from torch.utils.data import DataLoader

import mpitrain as mt

FOLDER = Path(__file__).parents[1] / "released" / "pickles"
COMMITS = ["f9b6353", "897b5fa", "f4c27bb", "ee8f207", "af840808", "654d7924"]
INPUTS = torch.arange(8.0).view(4, 2)
HERE = "/proc/self/cwd"  # a dataset stores absolute paths
ROWS = numpy.arange(24, dtype="f4").reshape(12, 2)


def stored(commit, kind):
    """Yield the name, the unpickled object and the expected value of each entry of `kind`."""
    entries = pickle.loads((FOLDER / f"{commit}.pickle").read_bytes())[kind]
    assert entries
    for name, (data, expected) in entries.items():
        yield name, pickle.loads(data), expected


def write_rows():
    for number, rows in enumerate(numpy.split(ROWS, 2)):
        with h5py.File(f"rows-{number}.h5", "w") as file:
            file["x"] = rows


def plain_loop(sampler):
    return [list(map(int, batch)) for batch in sampler]


def samples_of(dataset):
    return [dataset[index][0].tolist() for index in range(len(dataset))]


@pytest.mark.parametrize("commit", COMMITS)
def test_the_options_of_every_method_keep_their_values(commit):
    for name, options, fields in stored(commit, "options"):
        assert options == getattr(mt, name)(**fields), name


@pytest.mark.parametrize("commit", COMMITS)
def test_traffic_keeps_its_counts(commit):
    for _, traffic, counts in stored(commit, "traffic"):
        assert {name: getattr(traffic, name) for name in counts} == counts
        assert traffic.total >= traffic.sent > 0


@pytest.mark.parametrize("commit", COMMITS)
def test_a_sampler_continues_with_the_same_batches(commit):
    for name, sampler, batches in stored(commit, "samplers"):
        if name.endswith("in batches()"):
            found = [batch for _ in sampler.epochs(1) for _, batch in sampler.batches(sampler)]
        else:
            found = sampler
        assert plain_loop(found) == batches, name


@pytest.mark.parametrize("commit", COMMITS)
def test_a_model_under_local_steps_gives_the_same_output(commit):
    for name, model, output in stored(commit, "models"):
        for each in model, pickle.loads(pickle.dumps(model)):
            torch.testing.assert_close(each(INPUTS).flatten(), torch.tensor(output), msg=name)
            each(INPUTS).sum().backward()
            assert list(each.state_dict()) == ["weight", "bias"]


@pytest.mark.parametrize("commit", COMMITS[1:])
def test_a_dataset_reads_the_same_samples(commit, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_rows()
    with pytest.warns(UserWarning, match="a copy in .* was removed"):
        for name, dataset, samples in stored(commit, "datasets"):
            assert samples_of(dataset) == samples == ROWS.tolist(), name


@pytest.mark.long
@pytest.mark.parametrize("commit", COMMITS[1:])
def test_a_lightning_strategy_keeps_its_method(commit):
    for _, strategy, _ in stored(commit, "strategies"):
        for each in strategy, pickle.loads(pickle.dumps(strategy)):
            assert (each.compressor, each.synchronizer) == ("int8", mt.DiLoCo(every=3))
            assert not each.keep_divided


# -- the writer ----------------------------------------------------------------------------------


def entry(value, expected):
    return pickle.dumps(value), expected


def pickled_options():
    classes = [getattr(mt, name) for name in mt.__all__]
    modules = "mpitrain.compressors", "mpitrain.synchronizers"
    for cls in classes:
        if isinstance(cls, type) and cls.__module__.startswith(modules):
            options = cls()
            names = [field.name for field in dataclasses.fields(cls) if field.init]
            yield cls.__name__, entry(options, {name: getattr(options, name) for name in names})


def trained(synchronizer):
    torch.manual_seed(0)
    model = torch.nn.Linear(2, 1)
    sgd = torch.optim.SGD(model.parameters(), lr=0.01)
    optimizer = mt.DistributedOptimizer(sgd, model, synchronizer=synchronizer)
    for _ in range(3):
        optimizer.zero_grad()
        model(INPUTS + optimizer.comm.rank).square().mean().backward()
        optimizer.step()
    return model, optimizer


def pickled_models():
    for name in "LocalSGD", "DiLoCo", "Gossip", "LeanDiLoCo":
        if name in mt.__all__:
            model, optimizer = trained(getattr(mt, name)(every=2))
            optimizer.synchronize()
            yield name, entry(model, model(INPUTS).flatten().tolist())


def pickled_traffic():
    _, optimizer = trained("bsp")
    counts = {name: getattr(optimizer.traffic, name) for name in ("sent", "dense", "late")}
    yield "dense", entry(optimizer.traffic, counts)


def pickled_samplers():
    variants = {"shuffled": {}}
    if hasattr(mt, "HDF5Dataset"):  # these options came with it
        variants |= {"weights": {"weights": [1.0, 3.0] * 12}, "chunks": {"chunks": 4}}
    for name, options in variants.items():
        whole = plain_loop(mt.Sampler(24, 2, seed=3, **options))
        sampler = mt.Sampler(24, 2, seed=3, **options)
        yield f"{name}, new", entry(sampler, whole)
        for index, _ in enumerate(sampler):  # within a DataLoader, it could not be pickled
            if index == 1:
                yield f"{name}, in a plain loop", entry(sampler, whole[2:])
        if hasattr(sampler, "epochs"):
            sampler = mt.Sampler(24, 2, seed=3, **options)
            for _ in sampler.epochs(1):
                for index, _ in sampler.batches(DataLoader(range(24), batch_sampler=sampler)):
                    if index == 1:
                        yield f"{name}, in batches()", entry(sampler, whole[2:])


def pickled_datasets(comm):
    if not hasattr(mt, "HDF5Dataset"):
        return
    if comm.rank == 0:
        write_rows()
    comm.barrier()
    for name, options in {"in place": {}, "staged": {"stage": f"{HERE}/stage"}}.items():
        dataset = mt.HDF5Dataset([f"{HERE}/rows-0.h5", f"{HERE}/rows-1.h5"], ["x"], **options)
        yield name, entry(dataset, samples_of(dataset))


def pickled_strategies():
    frameworks = {"lightning": "lightning.pytorch", "pytorch_lightning": "pytorch_lightning"}
    for package, framework in frameworks.items():
        if importlib.util.find_spec(f"mpitrain.{package}"):
            cls = importlib.import_module(f"mpitrain.{package}").MPITrainStrategy
            plugins = importlib.import_module(f"{framework}.plugins.environments")
            environment = plugins.LightningEnvironment()  # that of MPI cannot be pickled
            strategy = cls("int8", mt.DiLoCo(every=3), cluster_environment=environment)
            yield f"{package}, new", entry(strategy, None)
            importlib.import_module(framework).Trainer(strategy=strategy, logger=False)
            yield f"{package}, in a Trainer", entry(strategy, None)


if __name__ == "__main__":
    comm = mt.init()
    kinds = {
        "options": dict(pickled_options()),
        "models": dict(pickled_models()),
        "traffic": dict(pickled_traffic()),
        "samplers": dict(pickled_samplers()),
        "datasets": dict(pickled_datasets(comm)),
        "strategies": dict(pickled_strategies()),
    }
    if comm.rank == 0:
        (FOLDER / f"{sys.argv[1]}.pickle").write_bytes(pickle.dumps(kinds))
