"""A model in training is copied, saved and exported without what training has hung on it."""

import copy
import io
import pickle

import pytest
import torch
from deferred import MODES, usual
from exports import HAS_TORCHSCRIPT, needs_torchscript

from mpitrain.comm.threaded import run
from mpitrain.gradients import left_behind
from mpitrain.gradients.phases import Phases
from mpitrain.optim.optimizer import DistributedOptimizer

pytestmark = pytest.mark.filterwarnings("ignore:.torch.jit.script. is")  # deprecated, and used


def doubled(module, args):
    return tuple(2 * arg for arg in args)


def build():
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(6, 4), torch.nn.Sequential(torch.nn.Linear(4, 6)))
    return model.double()


@pytest.mark.parametrize("mode", ["wait_free", *MODES])
def test_a_saved_model_knows_nothing_of_mpitrain_and_is_scripted(mode):
    models, alive = [build() for _ in range(2)], []
    x = torch.ones(2, 6, dtype=torch.float64)

    def program(comm):
        model = models[comm.rank]
        opt = DistributedOptimizer(
            torch.optim.AdamW(model.parameters()),
            model,
            comm,
            **MODES.get(mode, {"schedule": mode}),
        )
        Phases(model)
        alive.append(opt)
        for step in range(3):
            usual(model, opt, step, x)
        opt.synchronize()  # only ranks can: here all have left
        return model(x)

    expected, _ = run(2, program, lazy=True)
    saved = io.BytesIO()
    torch.save(models[0], saved)
    assert b"mpitrain" not in saved.getvalue()
    saved.seek(0)
    copies = [torch.load(saved, weights_only=False), copy.deepcopy(models[0])]
    if HAS_TORCHSCRIPT:
        copies += [torch.jit.script(models[0]), torch.jit.script(copy.deepcopy(models[0]))]
    for found in copies:
        torch.testing.assert_close(found(x), expected, rtol=0, atol=0)


def test_hooks_of_the_program_are_copied_and_ours_go_when_they_are_removed():
    module, calls = torch.nn.Linear(2, 2), []
    module.register_forward_pre_hook(doubled)
    handles = [
        left_behind.before(module, lambda module, args: calls.append("before")),
        left_behind.after(module, lambda module, args, output: calls.append("after")),
    ]
    twin = pickle.loads(pickle.dumps(module))
    x = torch.ones(1, 2)
    assert torch.equal(twin(x), module(x)) and calls == ["before", "after"]
    assert list(twin._forward_pre_hooks.values()) == [doubled] and not twin._forward_hooks
    for handle in handles:
        handle.remove()
    module(x)
    assert calls == ["before", "after"]
    assert vars(module).keys() == vars(torch.nn.Linear(2, 2)).keys()


@needs_torchscript
def test_a_script_waits_for_what_is_under_way():
    module, waited = torch.nn.Linear(2, 2), []
    left_behind.before(module, lambda module, args: None, lambda module, args: waited.append(1))
    torch.jit.script(torch.nn.Sequential(module))
    assert waited == [1]


def test_what_deepcopy_changes_in_the_original_stays():
    class Counted(torch.nn.Identity):
        def __deepcopy__(self, memo):
            self.copies += 1
            del self.cache
            return Counted()

    module, calls = Counted(), []
    module.copies, module.cache = 0, None
    left_behind.before(module, lambda module, args: calls.append(args))
    copy.deepcopy(module)
    module(7)
    assert (module.copies, hasattr(module, "cache"), calls) == (1, False, [(7,)])
