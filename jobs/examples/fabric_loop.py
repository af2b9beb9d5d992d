"""Train with lean DiLoCo in a Lightning Fabric loop.

    mpitrain launch -n 2 jobs/examples/fabric_loop.py

Needs task.py, devices.py and `pip install lightning`. Fabric takes the functions for DDP
(docs/ddp.md), not `MPITrainStrategy`.
"""

from lightning import Fabric

import mpitrain as mt
from devices import choose_device
from task import batches, loss_of, make_optimizer, net

device = choose_device()
comm = mt.init()
nodes = comm.size // comm.local_size
fabric = Fabric(accelerator=device.type, strategy="ddp", devices=comm.local_size, num_nodes=nodes)
fabric.launch()
model, optimizer = fabric.setup(net, make_optimizer())
method = mt.register_synchronizer(model, optimizer, "lean_diloco")
for x, y in batches("runs/fabric", optimizer, method):
    optimizer.zero_grad()
    fabric.backward(loss_of(model(x), y))
    optimizer.step()
