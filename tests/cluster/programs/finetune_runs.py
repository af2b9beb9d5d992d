"""Run `mpitrain bench finetune` for each JSON list of flags in the arguments, in one launch."""

import json
import os
import sys
from pathlib import Path

import torch.distributed as dist

import mpitrain
from mpitrain.cli.bench import finetune
from mpitrain.cli.bench.finetune_loop import FineTune

os.environ["GLOO_SOCKET_IFNAME"] = "eth0"  # its guess by host name is wrong in a namespace
comm = mpitrain.init()
dist.init_process_group("mpitrain")
for flags in map(json.loads, sys.argv[1:]):
    options = finetune.check(["finetune", *flags])
    (result,) = FineTune(options, comm).run(options.contenders)
    if comm.rank == 0:
        Path(options.json).write_text(json.dumps(result._asdict()))
        print(finetune.format_row(result), options.lr, options.beta, options.seed)
dist.destroy_process_group()
