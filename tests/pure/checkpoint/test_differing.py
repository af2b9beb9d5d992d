"""Tensors that differ between ranks come back to their ranks."""

import h5py
import pytest
import torch
from checkpoint_ranks import together
from checkpoint_runs import bits, small_blocks  # noqa: F401

import mpitrain as mt
from mpitrain.checkpoint import Checkpoints
from mpitrain.checkpoint.reading import convert
from mpitrain.checkpoint.reading.verify import verify_file
from mpitrain.comm import threaded
from mpitrain.errors import Mismatch


def build(expert=0.0, mean=0.0):
    layers = torch.nn.Linear(40, 40), torch.nn.Conv2d(12, 12, 3), torch.nn.BatchNorm1d(2)
    model = torch.nn.Sequential(*layers).to(memory_format=torch.channels_last)
    optimizer = torch.optim.SGD(model.parameters(), lr=1, momentum=0.5)
    for param in model.parameters():
        param.data.copy_(torch.arange(param.numel()).view(param.shape))
        param.grad = torch.full_like(param, expert if param is model[1].weight else 1)
    optimizer.step()
    model[2].running_mean.fill_(mean)
    return {"model": model, "optimizer": optimizer}


def contents(parts):
    return bits({name: part.state_dict() for name, part in parts.items()})


def save(path, ranks, blocking=True, **options):
    def program(comm):
        with Checkpoints(path, comm=comm, **options) as checkpoints:
            checkpoints.save(1, blocking=blocking, **ranks[comm.rank])
            return checkpoints.save(2, blocking=blocking, **ranks[comm.rank])

    return together(len(ranks), program)[0]


def load(path, size, names=("model", "optimizer")):
    ranks = [{name: x for name, x in build(9, 9).items() if name in names} for _ in range(size)]
    together(size, lambda comm: Checkpoints(path, comm=comm).load(**ranks[comm.rank]))
    return list(map(contents, ranks))


@pytest.mark.long
@pytest.mark.parametrize(
    "options", [{}, {"mode": "sharded"}, {"coherent": False}, {"blocking": False}]
)
def test_each_rank_gets_its_expert_back(tmp_path, options, caplog):
    ranks = [build(0), build(0, mean=1), build(2)]
    ranks[1]["model"][0].weight.data[0, 20] = -5
    save(tmp_path, ranks, **options)
    assert load(tmp_path, 3) == list(map(contents, ranks))
    assert not caplog.text


def test_experts_do_not_load_on_another_number_of_ranks(tmp_path, monkeypatch):
    with h5py.File(save(tmp_path, [build(0), build(1)])) as file:
        assert list(file["per_rank/tensors/model"]) == ["1.weight"]
    with pytest.raises(Mismatch, match="1.weight differed between the 2 ranks.*resume on 2"):
        load(tmp_path, 3)
    with pytest.raises(Mismatch, match="dropped_state"):
        load(tmp_path, 1, ["model"])
    monkeypatch.setattr("mpitrain.utils.refusals._allowed", {"dropped_state"})
    assert load(tmp_path, 1, ["model"])[0]["model"] == contents(build(0))["model"]


def test_batch_norm_statistics_may_differ(tmp_path, caplog):
    ranks = [build(mean=1), build(mean=2)]
    path, first = save(tmp_path, ranks), contents(ranks[0])
    convert.rewrite(verify_file(path), str(tmp_path / "three"), 3, "shared")
    assert load(tmp_path, 2) == list(map(contents, ranks))
    assert load(tmp_path, 2, ["model"]) == [{"model": first["model"]}] * 2
    assert load(tmp_path, 3) == load(tmp_path / "three", 3) == [first] * 3
    assert "ranks differ" not in caplog.text


@pytest.mark.parametrize(
    "wrapped, names, warnings",
    [(False, ["weight"], 0), (False, ["weight", "bias"], 1), (True, ["weight"], 1)],
)
def test_diverged_replicas_are_reported_but_not_a_head(tmp_path, caplog, wrapped, names, warnings):
    def program(comm):
        model = torch.nn.Linear(2, 2)
        optimizer = torch.optim.SGD(model.parameters())
        if wrapped:
            optimizer = mt.DistributedOptimizer(optimizer, model, comm)
        for name, param in model.named_parameters():
            param.data.fill_(comm.rank * (name in names))
        checkpoints = Checkpoints(tmp_path, comm=comm)
        for step in 1, 2:
            checkpoints.save(step, model, optimizer)

    threaded.run(2, program)
    assert caplog.text.count("the ranks differ in /model/") == warnings


@pytest.mark.parametrize("trains_equal_one", [False, True])
def test_most_parameters_may_differ_only_beside_a_shared_one(tmp_path, caplog, trains_equal_one):
    def parts(rank):
        model = torch.nn.ParameterList(torch.zeros(2) for _ in range(3))
        optimizer = torch.optim.SGD(model.parameters(), momentum=0.5)
        model[0].grad = model[1].grad = torch.full((2,), float(rank))
        model[2].grad = torch.ones(2) if trains_equal_one else None
        optimizer.step()
        return {"model": model, "optimizer": optimizer}

    save(tmp_path, [parts(0), parts(1)])
    assert ("the ranks differ in /model/" in caplog.text) != trains_equal_one


def test_a_moving_average_quietly_loads_on_another_number_of_ranks(tmp_path, caplog):
    def state(mean):
        return {"ema": torch.optim.swa_utils.AveragedModel(build(mean=mean)["model"])}

    save(tmp_path, [{"state": state(1)}, {"state": state(2)}])
    assert Checkpoints(tmp_path).load(state=state(0)) == 2 and not caplog.text


def test_replicas_that_differ_by_rounding_train_on_another_number_of_ranks(tmp_path, caplog):
    ranks = [build(), build()]
    ranks[1]["model"][0].weight.data *= 1 + 2e-7
    save(tmp_path, ranks)
    assert load(tmp_path, 3) == [contents(ranks[0])] * 3 and not caplog.text


@pytest.mark.parametrize("name", ["buffer", "frozen", "untrained", "trained"])
def test_one_element_is_found_and_of_synchronized_parameters_one_row(tmp_path, name):
    def model():
        keys = "frozen", "untrained", "trained"
        module = torch.nn.ParameterDict({key: torch.zeros(40000, 8) for key in keys})
        module.register_buffer("buffer", torch.zeros(40000, 8))
        module.frozen.requires_grad_(False)
        return module

    def program(comm):
        saved, loaded = model(), model()
        inner = torch.optim.SGD([saved.frozen, saved.trained])
        optimizer = mt.DistributedOptimizer(inner, saved, comm, buffers="local")
        getattr(saved, name).data[7, slice(None) if name == "trained" else 3] = comm.rank
        Checkpoints(tmp_path, comm=comm).save(1, saved, optimizer)
        Checkpoints(tmp_path, comm=comm).load(loaded)
        return getattr(loaded, name)[7, 3].item()

    assert threaded.run(3, program) == [0, 1, 2]


def test_each_rank_gets_the_extra_state_of_its_model_back(tmp_path):
    class Counting(torch.nn.Module):
        count = 0

        def get_extra_state(self):
            return self.count

        def set_extra_state(self, state):
            self.count = state

    saved, loaded = ([{"model": Counting()} for _ in range(2)] for _ in range(2))
    saved[1]["model"].count = 7
    save(tmp_path, saved)
    together(2, lambda comm: Checkpoints(tmp_path, comm=comm).load(**loaded[comm.rank]))
    assert [parts["model"].count for parts in loaded] == [0, 7]


def test_any_buffer_may_differ(tmp_path, caplog):
    ranks = [build(), build()]
    for rank, parts in enumerate(ranks):
        parts["model"].register_buffer("max_val", torch.tensor(1.0 + rank))
    save(tmp_path, ranks)
    assert not caplog.text
