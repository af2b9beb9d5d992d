"""Objects whose state a node's ranks divide, by the protocol of `mpitrain.utils.pieces`."""

import contextlib

import torch

from mpitrain.utils.checkpointable import Checkpointable, CheckpointTraits
from mpitrain.utils.pieces import StoredTensor, TensorPiece

WHOLE = {
    "weight": torch.arange(37 * 53.0).view(37, 53),
    "half": torch.arange(700.0).to(torch.bfloat16),
    "two": torch.tensor([3.0, 4.0], dtype=torch.float64),  # some pieces are empty
    "none": torch.zeros(0, 3),
}


class Divided(Checkpointable):
    """Holds its share of WHOLE if `is_trained`. Outside the context it gives whole tensors."""

    ranks = 1

    def __init__(self, comm, is_trained=True):
        self.place, self.keeps, self.pieces = (comm.local_rank, comm.local_size), False, {}
        if is_trained:
            self.pieces = self.expected()

    def __checkpoint__(self):
        return self

    def checkpoint_traits(self):
        communicates = isinstance(self, torch.optim.Optimizer)
        return CheckpointTraits(communicates=communicates, ranks=self.ranks, has_pieces=True)

    def bounds(self, count):
        rank, size = self.place
        return count * rank // size, count * (rank + 1) // size

    def expected(self):
        return {name: x.flatten()[slice(*self.bounds(x.numel()))] for name, x in WHOLE.items()}

    @contextlib.contextmanager
    def keeping_pieces(self):
        self.keeps = True
        try:
            yield
        finally:
            self.keeps = False

    def method(self):
        pieces = {
            name: TensorPiece(x.shape, self.bounds(x.numel())[0], self.pieces[name])
            for name, x in WHOLE.items()
        }
        kept = {**(pieces if self.keeps else WHOLE), ":turn": torch.tensor(5)}
        return {"kept": {"momentum": kept}, "other": torch.ones(2)}

    def load_method(self, state):
        kept = dict(state["kept"]["momentum"])
        assert self.keeps
        assert kept.pop(":turn") == 5
        assert torch.equal(state["other"], torch.ones(2))
        assert {type(x) for x in kept.values()} == {StoredTensor}
        self.stored = kept
        self.pieces = {name: x.read(*self.bounds(x.shape.numel())) for name, x in kept.items()}

    def check(self):
        torch.testing.assert_close(self.pieces, self.expected(), rtol=0, atol=0)


class Method(Divided):
    """Like the result of `register_synchronizer`."""

    collective_state = True
    state_dict = full_state_dict = Divided.method
    load_state_dict = Divided.load_method


class Optimizer(Divided, torch.optim.SGD):
    """Like a DistributedOptimizer."""

    def __init__(self, comm, params, is_trained=True):
        torch.optim.SGD.__init__(self, params)
        Divided.__init__(self, comm, is_trained)
        self.must_keep = True

    def finish_updates(self):
        assert self.keeps == self.must_keep

    def full_state_dict(self):
        assert self.keeps == self.must_keep
        return self.state_dict()

    def communication_state(self):
        return {"plan": {"method": self.method()}, "rows": {}}

    def load_communication_state(self, state):
        self.load_method(state["plan"]["method"])
        return []


class Run:
    """The arguments of a save or a load, with divided state in the optimizer and in `state`."""

    def __init__(self, comm, is_trained=True, as_list=False):
        self.model = torch.nn.Linear(3, 2)
        torch.nn.init.ones_(self.model.weight), torch.nn.init.ones_(self.model.bias)
        params = [self.model.weight] if as_list else self.model.parameters()
        self.optimizer, self.method = Optimizer(comm, params, is_trained), Method(comm, is_trained)
        self.parts = {"model": self.model, "state": {"method": self.method}}
        self.parts["optimizer"] = self.optimizer
        if as_list:
            self.parts["optimizer"] = [torch.optim.SGD([self.model.bias]), self.optimizer]

    def check(self):
        self.optimizer.check()
        self.method.check()
