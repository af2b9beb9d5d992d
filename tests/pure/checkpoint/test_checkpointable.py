"""A checkpoint asks its objects for what `utils.checkpointable` declares, and in that order."""

import contextlib

import torch

from mpitrain.checkpoint import Checkpoints
from mpitrain.utils.checkpointable import Checkpointable, CheckpointTraits

DECLARED = {name for name in vars(Checkpointable) if not name.startswith("_")}


class Recorder:
    """Answers with the defaults, and lists the calls."""

    def __init__(self, **traits):
        self.calls = []
        self.checkpoint_traits = lambda: CheckpointTraits(**traits)

    @contextlib.contextmanager
    def keeping_pieces(self):
        self.calls.append("(")
        yield
        self.calls.append(")")

    def __getattr__(self, name):
        assert name in DECLARED

        def call(*args, **kwargs):
            self.calls.append(name)
            return getattr(Checkpointable, name)(self, *args, **kwargs)

        return call


def test_an_optimizer_and_data_get_the_declared_calls(tmp_path):
    model, data = torch.nn.Linear(2, 2), torch.nn.Identity()
    optimizer = torch.optim.SGD(model.parameters())
    method, position = Recorder(communicates=True, has_pieces=True), Recorder()
    optimizer.__checkpoint__, data.__checkpoint__ = lambda: method, lambda: position

    with Checkpoints(tmp_path, comm="self") as checkpoints:
        checkpoints.save(1, model=model, optimizer=optimizer, data=data)
        checkpoints.load(model=model, optimizer=optimizer, data=data)

    save = "( finish_updates pin_buckets ) ( communication_state ) restore_pieces"
    load = "follow_schedulers ( finish_updates load_communication_state ) restore_pieces"
    assert " ".join(method.calls) == f"{save} {load}"
    assert position.calls == ["common_position", "check_saved", "follow_training", "check_state"]
