"""Ranks at different steps resume where each was, and share registered schedulers and scalers."""

import pytest
import torch
from torch.utils.data import DataLoader

import mpitrain as mt

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.long]


@pytest.mark.many_ranks  # only there can one rank need a step of two that save
@pytest.mark.parametrize("synchronizer", ["asp", "backup"])
def test_asynchronous_ranks_train_on_each_of_their_batches_once(comm, shared_path, synchronizer):
    length, seen = 40 * comm.size, []

    def program(stop):
        model = torch.nn.Linear(1, 1)
        optimizer = mt.DistributedOptimizer(
            torch.optim.SGD(model.parameters(), 0.01), model, comm, synchronizer=synchronizer
        )
        sampler = mt.Sampler(length, 2, comm=comm)
        loader = DataLoader(range(length), batch_sampler=sampler)
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)
        parts = {"model": model, "optimizer": optimizer, "scheduler": scheduler, "data": sampler}
        with mt.Checkpoints(shared_path, comm=comm) as checkpoints:
            checkpoints.load(**parts)
            for _ in sampler.epochs(1):
                for index, x in sampler.batches(loader):
                    optimizer.zero_grad()
                    model(x[:, None] / length).square().mean().backward()
                    optimizer.step()
                    scheduler.step()
                    seen.extend(x.tolist())
                    if index == stop:
                        return checkpoints.save(1, **parts)
            optimizer.synchronize()

    program(3 + comm.rank)
    program(None)
    assert sorted(sum(comm.all_gather_object(seen), [])) == list(range(length))


class Decay:
    """A scheduler that is no LRScheduler."""

    def __init__(self, optimizer):
        self.optimizer, self.steps = optimizer, 0

    def step(self):
        self.steps += 1
        self.optimizer.param_groups[0]["lr"] = 1 / (1 + self.steps)

    def state_dict(self):
        return {"steps": self.steps}

    def load_state_dict(self, state):
        self.steps = state["steps"]


@pytest.mark.parametrize("synchronizer", ["bsp", mt.LocalSGD(every=2)])
def test_registered_objects_follow_the_leader_after_join(comm, synchronizer):
    model = torch.nn.Linear(2, 1)
    optimizer = mt.DistributedOptimizer(
        torch.optim.SGD(model.parameters(), 0.1), model, comm, synchronizer=synchronizer
    )
    scheduler, scaler = Decay(optimizer), torch.amp.GradScaler("cpu", 4.0, growth_interval=2)
    optimizer.register_state(scheduler, scaler, None)
    for _ in range(2):
        with optimizer.join():
            for _ in range(2 + 2 * comm.rank):
                optimizer.zero_grad()
                scaler.scale(model(torch.ones(2)).sum()).backward()
                scaler.step(optimizer)
                scaler.update()
                scheduler.step()
    assert scheduler.steps == 4 * comm.size
    assert len(set(comm.all_gather_object(scaler.get_scale()))) == 1


def test_a_second_optimizer_with_sharded_state_is_saved_whole(comm, shared_path):
    def make():
        model = torch.nn.Linear(8, 8)
        return model, mt.DistributedOptimizer(
            torch.optim.Adam(model.parameters()), model, comm, schedule="dear"
        )

    (model, saved), (_, loaded) = make(), make()
    for _ in range(2):
        model(torch.ones(8)).sum().backward()
        saved.step()
    with mt.Checkpoints(shared_path, comm=comm) as checkpoints:
        checkpoints.save(2, state={"second": saved})
        checkpoints.load(state={"second": loaded})
    torch.testing.assert_close(loaded.full_state_dict()["state"], saved.full_state_dict()["state"])


def test_only_objects_with_state_can_be_registered(comm):
    model = torch.nn.Linear(2, 1)
    optimizer = mt.DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.1), model, comm)
    with pytest.raises(mt.errors.UsageError, match=r"register_state\(0.1\): pass objects with"):
        optimizer.register_state(0.1)
