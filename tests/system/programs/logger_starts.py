"""Starts one run three times, with all the blocks of docs/loggers.md: logger_starts.py BLOCKS

The first start is stopped, the second is killed, and the third finishes. Each is a child of this
process, which has done the slow imports. Then `stored.json` gets what the three packages hold.
"""

import json
import os
import signal
import struct
import sys
import time
from collections import defaultdict
from pathlib import Path

import mlflow
import mlflow.store.tracking.sqlalchemy_store
import torch
import torch.utils.tensorboard
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
from wandb.proto.wandb_internal_pb2 import Record

import mpitrain as mt
from mpitrain.run import requests

BLOCK_BYTES = 32768  # of a .wandb file


def wait_until(is_true):
    deadline = time.monotonic() + 60
    while not is_true():
        assert time.monotonic() < deadline
        time.sleep(0.02)


def train(start, blocks):
    """Train 3 epochs of 4 steps. The logged values are the number of the start."""
    run = mt.Run("runs/mine", model=model, optimizer=optimizer, save_every=7, log_every=1)
    exec(blocks, {"run": run})
    for _ in run.epochs(3):
        for x in run.batches(torch.ones(4, 1), global_batch=1):
            model(x).sum().backward()
            optimizer.step()
            run.log(loss=start)
            if (start, run.step) == (1, 3):
                signal.raise_signal(signal.SIGUSR1)
            if (start, run.step) == (2, 10):
                wait_until(lambda: (9, 2) in read_wandb()["curves"]["loss"])  # it writes by a timer
                signal.raise_signal(signal.SIGKILL)
        run.log(error=start)


def run_in_child(start, blocks):
    """Return the child's exit code."""
    # TensorBoard reads its files in the order of their names, which have whole seconds.
    wait_until(lambda: not any(Path("runs/mine/events").glob(f"*.{int(time.time())}.*")))
    if (child := os.fork()) == 0:
        train(start, blocks)
        sys.exit()  # with the exit handlers, by which the packages end their runs
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])


def read_tensorboard():
    events = EventAccumulator("runs/mine/events").Reload()
    names = events.Tags()["scalars"]
    return {"curves": {x: [(e.step, e.value) for e in events.Scalars(x)] for x in names}}


def read_mlflow():
    client = mlflow.MlflowClient()
    runs = client.search_runs(["0"])
    curves = {}
    for name in runs[0].data.metrics:
        history = client.get_metric_history(runs[0].info.run_id, name)
        curves[name] = [(x.step, x.value) for x in sorted(history, key=lambda x: x.timestamp)]
    return {"curves": curves, "statuses": [run.info.status for run in runs]}


def wandb_records(path):
    """Yield the records of a file in LevelDB's log format. wandb has no reader in Python."""
    data, offset, pieces = path.read_bytes(), 7, b""  # the file's header has 7 bytes
    while offset + 7 <= len(data):
        if (room := -offset % BLOCK_BYTES) and room < 7:
            offset += room
            continue
        _, length, kind = struct.unpack_from("<IHB", data, offset)
        offset += 7 + length
        if offset > len(data):  # still being written
            return
        pieces += data[offset - length : offset]
        if kind in (1, 4):  # a whole record, or its last piece
            yield Record.FromString(pieces)
            pieces = b""


def read_wandb():
    curves, ids, codes, axes = defaultdict(list), [], [], []
    for path in sorted(Path("runs/mine/wandb").glob("offline-run-*/*.wandb")):
        for record in wandb_records(path):
            match record.WhichOneof("record_type"):
                case "run":
                    ids.append(record.run.run_id)
                case "exit":
                    codes.append(record.exit.exit_code)
                case "metric":
                    axes.append((record.metric.glob_name, record.metric.step_metric))
                case "history":
                    items = record.history.item
                    row = {x.key or x.nested_key[0]: json.loads(x.value_json) for x in items}
                    for name in row.keys() & {"loss", "error"}:
                        curves[name].append((row["step"], row[name]))
    return {"curves": curves, "ids": ids, "codes": codes, "axes": axes}


requests.MOST_STEPS = 1  # as with slow steps, so that the stop comes at a known one
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
codes = [run_in_child(start, sys.argv[1]) for start in (1, 2, 3)]
stored = {"tensorboard": read_tensorboard(), "mlflow": read_mlflow(), "wandb": read_wandb()}
Path("stored.json").write_text(json.dumps({"codes": codes, **stored}))
