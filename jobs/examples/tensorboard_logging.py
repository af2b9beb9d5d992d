"""Log the loss and the bytes sent to TensorBoard, without gaps or repeats after a resume.

    mpitrain launch -n 2 jobs/examples/tensorboard_logging.py
    tensorboard --logdir runs/board/events

Needs task.py and `pip install tensorboard`. Only rank 0 writes. With W&B or MLflow, which the tests
do not run, also log on rank 0 only, and reuse the run ID after a resume.
"""

from torch.utils.data import DataLoader
from torch.utils.tensorboard import SummaryWriter

import mpitrain as mt
from task import dataset, loss_of, make_optimizer, net

comm = mt.init()
net.to(comm.device)
optimizer = mt.DistributedOptimizer(make_optimizer(), net, compressor="int8")
sampler = mt.Sampler(len(dataset), 16)
loader = DataLoader(dataset, batch_sampler=sampler)
checkpoints = mt.Checkpoints("runs/board")
step = checkpoints.load(model=net, optimizer=optimizer, data=sampler)
writer = None
if comm.rank == 0:
    # `purge_step` hides what a crashed run logged after its last checkpoint.
    writer = SummaryWriter("runs/board/events", purge_step=step + 1)
    print(f"logging to runs/board/events from step {step}")

for _ in sampler.epochs(2):
    for _, (x, y) in sampler.batches(loader):
        # `traffic` counts one rank's bytes and restarts at zero after a resume, so log differences.
        # With DDP it is `method.traffic`, and in Lightning `trainer.strategy.method.traffic`.
        sent = optimizer.traffic.sent
        optimizer.zero_grad()
        loss = loss_of(net(x.to(comm.device)), y.to(comm.device))
        loss.backward()
        optimizer.step()
        step += 1
        if writer:
            writer.add_scalar("loss", loss.item(), step)  # of rank 0's batch
            writer.add_scalar("sent_bytes", optimizer.traffic.sent - sent, step)
        stop = mt.should_stop()
        if stop or mt.should_save() or step % len(sampler) == 0:
            if writer:
                writer.flush()  # or a crash could lose what was logged before the checkpoint
            checkpoints.save(step, model=net, optimizer=optimizer, data=sampler)
        if stop:
            raise SystemExit
