"""A ported Accelerate script runs in one process, where its model has no DDP wrapper."""

import pytest
import torch
from torch.testing import assert_close

import mpitrain as mt


def train(register, folder=None, first=0):
    from accelerate import Accelerator

    torch.manual_seed(0)
    accelerator, net = Accelerator(cpu=True), torch.nn.Linear(32, 32)
    model, optimizer = accelerator.prepare(net, torch.optim.AdamW(net.parameters()))
    if method := register(model, optimizer):
        method.register_for_checkpointing(accelerator)
    batches = torch.randn(6, 4, 32)
    if first:
        accelerator.load_state(folder)
    for step in range(first, 6):
        optimizer.zero_grad()
        accelerator.backward(model(batches[step]).square().mean())
        optimizer.step()
        if folder and step == 2:
            with method.averaged_model():
                accelerator.save_state(folder)
    if method:
        method.close()
        assert method.traffic.sent == 0
    return net.weight


@pytest.mark.long
def test_only_an_outer_optimizer_changes_the_result_and_a_resume_is_exact(tmp_path):
    plain = train(lambda *_: None)
    methods = {
        "top_k": lambda model, _: mt.register_compression(model, "top_k"),
        "local": lambda *both: mt.register_synchronizer(*both, mt.LocalSGD(every=2)),
        "diloco": lambda *both: mt.register_synchronizer(*both, mt.DiLoCo(every=2)),
    }
    for name, register in methods.items():
        whole = train(register, tmp_path / name)
        assert torch.equal(whole, plain) == (name != "diloco")
        assert_close(train(register, tmp_path / name, first=3), whole, rtol=0, atol=0)


def test_one_of_several_processes_still_needs_ddp(monkeypatch):
    monkeypatch.setattr("mpitrain.optim.hooks.ddp.in_job", lambda: (0, 2))
    with pytest.raises(mt.errors.UsageError, match="pass the DistributedDataParallel"):
        mt.register_compression(torch.nn.Linear(1, 1), "int8")
