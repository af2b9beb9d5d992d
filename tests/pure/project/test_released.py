"""What the first released version stored opens, whole.

released/ was written there by `mpitrain launch -n 2 jobs/train_text.py --schedule=dear --width=8
--layers=1 --context=16 --steps=6`: a checkpoint, metrics.jsonl and the run directory; and by
`mpitrain tune -n 2`: table.json. sampler-COMMIT.pickle holds three Sampler(20, 2, seed=3) of that
release: a new one, one that has loaded a position, and one in a loop. models-COMMIT.pt holds whole
models after a step on 2 ranks, by schedule or method, each with its output.
sampler-loops-COMMIT.pickle holds such samplers at further points of a loop. Never write them anew.
"""

import json
import pickle
import shutil
import sys
from pathlib import Path

import h5py
import pytest
import torch
from checkpoint_ranks import together

from mpitrain.checkpoint import Checkpoints
from mpitrain.cli.launcher import why
from mpitrain.comm import table
from mpitrain.data import Sampler
from mpitrain.runtime.preemption import outcome

ROOT = Path(__file__).resolve().parents[3]
RELEASED = Path(__file__).parents[1] / "released"


@pytest.mark.few(2)
@pytest.mark.parametrize("ranks", [1, 3])
def test_a_checkpoint_loads_whole_on_another_number_of_ranks(ranks, tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "path", [str(ROOT / "jobs"), *sys.path])
    from model import GPT

    shutil.copy(RELEASED / "step-00000006.h5", tmp_path)

    def load(comm):
        model = GPT(layers=1, width=8, heads=4, context=16)
        adamw = torch.optim.AdamW(model.parameters())
        checkpoints = Checkpoints(tmp_path, comm=comm)
        assert checkpoints.load(model=model, optimizer=adamw, scheduler=False) == 6
        return model, adamw

    with torch.random.fork_rng(), h5py.File(RELEASED / "step-00000006.h5") as file:
        for model, adamw in together(ranks, load):
            for name, param in model.named_parameters():
                assert (param.detach().numpy() == file[f"model/{name}"][()]).all()
                assert adamw.state[param]["step"] == 6
                for slot in ("exp_avg", "exp_avg_sq"):
                    kept = file[f"optimizer/{name}/{slot}"][()]
                    assert (adamw.state[param][slot].numpy() == kept).all()


def test_a_run_directory_tells_how_the_run_ended():
    assert outcome.read(RELEASED / "run") == ("done", "all steps are done")
    assert outcome.starts(RELEASED / "run") == [0]
    kinds = [
        json.loads(line)["kind"] for line in (RELEASED / "metrics.jsonl").read_text().splitlines()
    ]
    assert kinds.count("step") == 6


@pytest.mark.parametrize("name, ranks", [("run", 2), ("run-of-three-nodes", 5)])
def test_a_run_directory_tells_what_each_rank_did_last(name, ranks):
    lines = why.report(str(RELEASED / name))
    assert [line.partition(" on ")[0] for line in lines] == [f"rank {n}" for n in range(ranks)]


@pytest.mark.parametrize("commit", ["2da3fb4", "f9b6353"])
def test_a_pickled_sampler_continues(commit):
    whole, data = list(Sampler(20, 2, seed=3)), (RELEASED / f"sampler-{commit}.pickle").read_bytes()
    for sampler, done in zip(pickle.loads(data), (0, 2, 3), strict=True):
        assert (sampler.epoch, sampler.state_dict()["consumed"]) == (0, 2 * done)
        assert list(sampler) == whole[done:] and sampler.epoch == 1
    for sampler, done in zip(pickle.loads(data), (0, 2, 3), strict=True):
        assert remaining_batches(sampler, 1) == whole[done:]


def remaining_batches(sampler, epochs):
    return [batch for _ in sampler.epochs(epochs) for _, batch in sampler.batches(sampler)]


@pytest.mark.parametrize("peek", [False, True])
@pytest.mark.parametrize("commit", ["2da3fb4", "f9b6353"])
def test_epochs_continues_where_the_loop_of_a_pickled_sampler_stopped(commit, peek):
    whole = remaining_batches(Sampler(20, 2, seed=3), 3)
    done = {"second epoch": 14, "between epochs": 10, "in a loader": 4, "iterator": 4}
    cases = pickle.loads((RELEASED / f"sampler-loops-{commit}.pickle").read_bytes())
    cases["iterator"] = cases["iterator"].sampler  # unpickled before the iterator that it refers to
    for name, sampler in cases.items():
        if peek:
            next(iter(sampler))
        assert remaining_batches(sampler, 3) == whole[done[name] :], name


@pytest.mark.parametrize("commit", ["2da3fb4", "f9b6353", "897b5fa", "ee8f207"])
def test_a_model_saved_whole_runs_and_can_be_saved_again(commit):
    models = torch.load(RELEASED / f"models-{commit}.pt", weights_only=False)
    assert models.keys() >= {"auto", "wait_free", "priority", "dear"}
    for model, output in models.values():
        for each in (model, pickle.loads(pickle.dumps(model))):
            result = each(torch.arange(8.0).view(4, 2))
            torch.testing.assert_close(result.flatten(), torch.tensor(output))
            result.sum().backward()
            assert each.state_dict()


def test_a_measured_table_is_read():
    read = table.read(RELEASED / "table.json")
    assert read.machine.intra.alpha > 0 and read.best
