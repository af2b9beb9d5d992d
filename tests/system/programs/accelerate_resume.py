"""Checks that Accelerate's save_state and load_state resume a method, with DDP or FSDP2."""

import torch
from alarms import alarms
from safetensors.torch import load_file
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save
from torch.distributed.tensor import DTensor

import mpitrain as mt

SAVED, STEPS = 4, 7  # the save is within DiLoCo's second round


def run(accelerator, synchronizer, folder, resume, evaluated=None):
    """Return this rank's parameters after a run that saves, or after one that loads that save.

    With a list as `evaluated`, it evaluates before the save, and adds the weights to that list.
    """
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(64, 33), torch.nn.Tanh(), torch.nn.Linear(33, 64))
    model, optimizer = accelerator.prepare(model, torch.optim.AdamW(model.parameters(), 0.01))
    if synchronizer is None:
        state = mt.register_compression(model, mt.TopK(0.1))
    else:
        state = mt.register_synchronizer(model, optimizer, synchronizer, compressor=mt.TopK(0.1))
    state.register_for_checkpointing(accelerator)
    if resume:
        accelerator.load_state(folder)
    for step in range(SAVED if resume else 0, STEPS):
        # With numpy 1.24, Accelerate does not restore the random state.
        torch.manual_seed(STEPS * accelerator.process_index + step)
        accelerator.backward(model(torch.randn(4, 64)).square().mean())
        optimizer.step()
        optimizer.zero_grad()
        if step + 1 == SAVED:
            assert state.in_sync == (synchronizer is None)
            if evaluated is not None:
                with state.averaged_model():
                    evaluated += [whole(p).detach().clone() for p in model.parameters()]
            accelerator.save_state(folder)
    state.close()
    accelerator.wait_for_everyone()  # for the files of rank 0
    assert state.traffic.sent < state.traffic.dense / 2
    return [p.to_local() if isinstance(p, DTensor) else p for p in model.parameters()]


def check_exact_resume(make_accelerator, folder):
    for name, synchronizer in ("top-k", None), ("diloco", mt.DiLoCo(every=3)):
        with alarms() as texts:
            unbroken = run(make_accelerator(), synchronizer, folder / name, resume=False)
        assert not texts, texts
        resumed = run(make_accelerator(), synchronizer, folder / name, resume=True)
        torch.testing.assert_close(resumed, unbroken, rtol=0, atol=0)

    # After an evaluation the file has the evaluated model, and the training is the same.
    folder, evaluated = folder / "best", []
    for resume in False, True:
        found = run(make_accelerator(), synchronizer, folder, resume, evaluated)
        torch.testing.assert_close(found, unbroken, rtol=0, atol=0)
    torch.testing.assert_close(saved_weights(folder), evaluated, rtol=0, atol=0)


def whole(tensor):
    return tensor.full_tensor() if isinstance(tensor, DTensor) else tensor


def saved_weights(folder):
    """Read them from the file of DDP, or from either form of FSDP2."""
    names = "0.weight", "0.bias", "2.weight", "2.bias"
    if (folder / "model.safetensors").exists():
        state = load_file(folder / "model.safetensors")
    elif (folder / "pytorch_model_fsdp.bin").exists():
        state = torch.load(folder / "pytorch_model_fsdp.bin")
    else:
        file = folder / f"joined-{torch.distributed.get_rank()}.pt"
        dcp_to_torch_save(folder / "pytorch_model_fsdp_0", file)
        state = torch.load(file)["model"]
    return [state[name] for name in names]


def check_gained_method(make_accelerator, folder):
    """One program continues a run without a method, and then its own checkpoint."""

    def start(first, last, has_method=True):
        accelerator = make_accelerator()
        torch.manual_seed(0)
        model = torch.nn.Sequential(torch.nn.Linear(8, 8))
        model, optimizer = accelerator.prepare(model, torch.optim.AdamW(model.parameters(), 0.01))
        if has_method:
            state = mt.register_synchronizer(model, optimizer, mt.DiLoCo(every=2))
            state.register_for_checkpointing(accelerator)
        accelerator.register_for_checkpointing(own := torch.nn.PReLU(init=0))
        if first:
            accelerator.load_state(folder / str(first))
        assert own.weight == first
        for step in range(first + 1, last + 1):
            x = torch.full((4, 8), float(step + accelerator.process_index))
            accelerator.backward(model(x).square().mean())
            optimizer.step()
            optimizer.zero_grad()
            own.weight.data += 1
            if step % 3 == 0:
                if has_method:
                    state.synchronize()
                accelerator.save_state(folder / str(step))
        accelerator.wait_for_everyone()
        return [p.to_local() if isinstance(p, DTensor) else p for p in model.parameters()]

    start(0, 3, has_method=False)
    with alarms() as texts:
        torch.testing.assert_close(start(3, 8), start(6, 8), rtol=0, atol=0)
    assert not texts, texts
