"""Compress the gradients of an Accelerate loop.

    mpitrain launch -n 2 jobs/examples/accelerate_loop.py

Needs task.py, devices.py and `pip install accelerate`. `batches` saves the checkpoints; to keep
`accelerator.save_state` instead, call `method.register_for_checkpointing(accelerator)`.
"""

from accelerate import Accelerator

import mpitrain as mt
from devices import choose_device
from task import batches, loss_of, make_optimizer, net

accelerator = Accelerator(cpu=choose_device().type == "cpu")
model, optimizer = accelerator.prepare(net, make_optimizer())
method = mt.register_compression(model, "int8", scaler=accelerator.scaler)
for x, y in batches("runs/accelerate", optimizer, method):
    optimizer.zero_grad()
    accelerator.backward(loss_of(model(x), y))
    optimizer.step()
accelerator.end_training()
