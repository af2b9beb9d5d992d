"""An Accelerate loop in diffusers' manner: a moving average, `save_state`, samples at the end."""

import copy
from pathlib import Path

import torch
from accelerate import Accelerator
from accelerate.utils import set_seed
from torch.utils.data import DataLoader
from transformers import get_cosine_schedule_with_warmup

import mpitrain as mt
from task import inputs, loss_of, net

EPOCHS, SAVE_EVERY = 2, 10
directory = Path("runs/diffusion")
accelerator = Accelerator(cpu=True)
set_seed(0, device_specific=True)
ema = copy.deepcopy(net).requires_grad_(False)


def save_ema(models, weights, folder):
    if accelerator.is_main_process:
        torch.save(ema.state_dict(), Path(folder, "ema.pt"))


def load_ema(models, folder):
    ema.load_state_dict(torch.load(Path(folder, "ema.pt")))


accelerator.register_save_state_pre_hook(save_ema)
accelerator.register_load_state_pre_hook(load_ema)
optimizer = torch.optim.AdamW(net.parameters(), 0.01)
loader = DataLoader(inputs, 16)
scheduler = get_cosine_schedule_with_warmup(optimizer, 4, EPOCHS * len(loader))
model, optimizer, loader, scheduler = accelerator.prepare(net, optimizer, loader, scheduler)
method = mt.register_synchronizer(model, optimizer, "one_bit_diloco")
method.register_for_checkpointing(accelerator)

step = max((int(path.name) for path in directory.glob("[0-9]*")), default=0)
if step:
    accelerator.load_state(directory / str(step))
for epoch in range(step // len(loader), EPOCHS):
    for clean in accelerator.skip_first_batches(loader, step - epoch * len(loader)):
        generator = torch.Generator().manual_seed(step)
        noise = torch.randn(clean.shape, generator=generator)
        with accelerator.accumulate(model):
            accelerator.backward(loss_of(model(clean + noise), noise))
            accelerator.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
        for average, parameter in zip(ema.parameters(), net.parameters(), strict=True):
            average.lerp_(parameter.detach(), 0.1)
        step += 1
        stop = mt.should_stop()
        if stop or step % SAVE_EVERY == 0 or step == EPOCHS * len(loader):
            method.synchronize()
            accelerator.save_state(directory / str(step))
        if stop:
            accelerator.end_training()
            raise SystemExit

if accelerator.is_main_process:  # in training mode, and with the average in the model
    trained = copy.deepcopy(net.state_dict())
    net.load_state_dict(ema.state_dict())
    with torch.no_grad():
        samples = torch.ones(4, 64)
        for _ in range(3):
            samples -= net(samples) / 3
    net.load_state_dict(trained)
accelerator.end_training()
