"""Log the loss and the bytes sent to TensorBoard, without gaps or repeats after a resume.

    mpitrain launch -n 2 jobs/examples/tensorboard_logging.py
    tensorboard --logdir runs/board/events

Needs task.py and `pip install tensorboard`. For MLflow and W&B, see docs/loggers.md.
"""

from torch.utils.tensorboard import SummaryWriter

import mpitrain as mt
from task import dataset, loss_of, make_optimizer, net

comm = mt.init()
net.to(comm.device)
optimizer = mt.DistributedOptimizer(make_optimizer(), net, compressor="int8")
run = mt.Run("runs/board", model=net, optimizer=optimizer, log_every=1)

if run.rank == 0:
    # `purge_step` hides what a crashed run logged after its last checkpoint.
    writer = SummaryWriter("runs/board/events", purge_step=run.step + 1)

    def log_to_tensorboard(means: dict[str, float], step: int) -> None:
        for name, value in means.items():
            writer.add_scalar(name, value, step)
        writer.flush()  # or a crash could lose steps that a checkpoint holds

    run.add_logger(log_to_tensorboard)

for _ in run.epochs(2):
    for x, y in run.batches(dataset, global_batch=16 * comm.size):
        # `traffic` counts one rank's bytes and restarts at zero after a resume, so log differences.
        # With DDP it is `method.traffic`, and in Lightning `trainer.strategy.method.traffic`.
        sent = optimizer.traffic.sent
        loss = loss_of(net(x), y)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        run.log(loss=loss, sent_bytes=optimizer.traffic.sent - sent)
