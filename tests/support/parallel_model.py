"""A model with experts in each kind of parallelism, and its training in one process as an oracle.

A mesh has the dimensions "replicate", "shard" and "inner", of which the last has two ranks.
"""

import copy

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed import pipelining
from torch.distributed.fsdp import fully_shard
from torch.distributed.nn.functional import all_to_all_single
from torch.distributed.tensor import Shard, distribute_tensor
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.nn.functional import mse_loss

import mpitrain as mt

WIDTH, HIDDEN = 64, 65  # tensor-parallel ranks get shards of different sizes
LR, MAX_NORM = 0.2, 0.3
OUTER = {"lr": 0.7, "momentum": 0.9, "nesterov": True}
STAGES = {  # those of each pipeline rank
    "Schedule1F1B": [[0], [1]],
    "ScheduleLoopedBFS": [[0, 2], [1, 3]],
    "ScheduleZBVZeroBubble": [[0, 3], [1, 2]],
}


class Experts(nn.Module):
    """Even rows go to expert 0 and odd rows to expert 2. The other two get no tokens."""

    def __init__(self):
        super().__init__()
        self.weight, self.group = nn.Parameter(torch.randn(4, WIDTH, WIDTH) / 20), None

    def exchange(self, rows):
        if self.group is None:
            return rows
        return all_to_all_single(torch.empty_like(rows), rows, group=self.group)

    def forward(self, x):
        weight = self.weight if self.group is None else self.weight.to_local()
        rows = self.exchange(x.view(-1, 2, WIDTH).transpose(0, 1).contiguous())
        return x + self.exchange(rows @ weight[::2]).transpose(0, 1).reshape(x.shape)


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.up, self.router = nn.Linear(WIDTH, HIDDEN), nn.Linear(WIDTH, WIDTH)
        self.down, self.experts = nn.Linear(HIDDEN, WIDTH), Experts()
        self.unused = nn.Parameter(torch.ones(4))
        self.register_buffer("bias", torch.zeros(WIDTH))

    def forward(self, x):
        return self.experts(x + self.down(self.up(self.router(x) + self.bias).tanh()))


def new_model(depth, seed=0):
    torch.manual_seed(seed)
    return nn.Sequential(*(Block() for _ in range(depth)))


def batch(step, replica):
    return torch.randn(16, WIDTH, generator=torch.Generator().manual_seed(10 * step + replica))


def balance(model, x):
    """Change the routers' buffers by a statistic of one replica's batch."""
    for bias in model.buffers():
        bias += x.mean(0).to(bias.device)


def in_one_process(depth, replicas, steps, every=0):
    """Return the mean model after clipped SGD, or with `every` after DiLoCo."""
    center = new_model(depth)
    models = [copy.deepcopy(center) for _ in range(replicas)]
    outer = torch.optim.SGD(center.parameters(), **OUTER)
    for step in range(steps):
        for replica, model in enumerate(models):
            x = torch.cat([batch(step, r) for r in ([replica] if every else range(replicas))])
            model.zero_grad()
            mse_loss(model(x), x.roll(1, 1)).backward()
            assert nn.utils.clip_grad_norm_(model.parameters(), MAX_NORM) > MAX_NORM
            balance(model, batch(step, replica))
            torch.optim.SGD(model.parameters(), LR).step()
        states = [model.state_dict() for model in models]
        mean = {name: sum(state[name] for state in states) / replicas for name in states[0]}
        if every and (step + 1) % every:
            continue
        if every:
            for name, param in center.named_parameters():
                param.grad = param.detach() - mean[name]
            outer.step()
            mean |= dict(center.named_parameters())
        for model in models:
            model.load_state_dict(mean)
    return mean


def shard_experts(block, mesh, dense, in_one_unit):
    sparse, inner, experts = mesh["replicate", "shard"], mesh["inner"], block.experts
    experts.weight = nn.Parameter(distribute_tensor(experts.weight.data, inner, [Shard(0)]))
    experts.group = inner.get_group()
    if in_one_unit:
        from torch.distributed.fsdp._fully_shard import _fsdp_common as common

        place = common.ShardPlacementResult(Shard(1), common.HSDPMeshInfo(sparse, 1, 0))
        fully_shard(block, mesh=dense, shard_placement_fn=lambda x: place if x.ndim == 3 else None)
    else:
        fully_shard(experts, mesh=sparse)
        fully_shard(block, mesh=dense)
    unit = block if in_one_unit else experts
    unit.set_gradient_divide_factor(mesh.size())
    unit.set_force_sum_reduction_for_comms(True)


class Run:
    """This rank's part of the model. Experts need `dense`, the 2-D mesh of the other layers."""

    def __init__(self, layout, mesh, dense=None, seed=0, make_optimizer=torch.optim.SGD):
        self.mesh, self.inner = dense or mesh["replicate", "shard"], mesh["inner"]
        self.indices = STAGES[layout][self.inner.get_local_rank()] if layout in STAGES else [0]
        self.depth = 2 * len(self.indices) if layout in STAGES else 1
        whole = new_model(self.depth, seed).to(mesh.device_type)
        self.stages = [whole[index : index + 1] for index in self.indices]
        self.model = nn.ModuleDict({str(index): whole[index] for index in self.indices})
        for stage in self.stages:
            if layout == "tensor":
                plan = {"up": ColwiseParallel(use_local_output=False), "down": RowwiseParallel()}
                parallelize_module(stage[0], self.inner, plan)
            if layout.startswith("experts"):
                shard_experts(stage[0], mesh, dense, in_one_unit=layout != "experts")
            else:
                fully_shard(stage[0], mesh=self.mesh, reshard_after_forward=layout not in STAGES)
            fully_shard(stage, mesh=self.mesh)
        self.schedule = self.new_schedule(layout) if layout in STAGES else None
        self.optimizers = [make_optimizer(stage.parameters(), LR) for stage in self.stages]

    def new_schedule(self, name):
        stages, device = [], next(self.model.parameters()).device
        for index, module in zip(self.indices, self.stages, strict=True):
            x = torch.zeros(8 // self.mesh.size(1), WIDTH, requires_grad=True)
            shapes = {"input_args": x if index else x.detach(), "output_args": x}
            place = module, index, self.depth, device
            stages.append(pipelining.PipelineStage(*place, group=self.inner.get_group(), **shapes))
        return getattr(pipelining, name)(stages if stages[1:] else stages[0], 2, loss_fn=mse_loss)

    def register(self, synchronizer, compressor=None):
        self.method = mt.register_synchronizer(
            self.stages, self.optimizers, synchronizer, compressor=compressor, buffers="mean"
        )
        return self

    def backward(self, x, is_last):
        """Accumulate the gradient of half a batch, or in a pipeline of two microbatches."""
        if self.schedule is None:
            self.stages[0].set_requires_all_reduce(is_last)
            (mse_loss(self.stages[0](x), x.roll(1, 1)) / 2).backward()
            return
        inputs = [x] if 0 in self.indices else []
        self.schedule.step(*inputs, target=x.roll(1, 1))

    def clip(self):
        """torch's own function takes neither several meshes nor stages."""
        grads = [param.grad for param in self.model.parameters() if param.grad is not None]
        total = sum(grad.square().sum().full_tensor() for grad in grads)
        if self.schedule:
            dist.all_reduce(total, group=self.inner.get_group())
        for grad in grads:
            grad.to_local().mul_((MAX_NORM / (total.sqrt() + 1e-6)).clamp(max=1))

    def train(self, steps, clip=False):
        replica, shard = self.mesh.get_coordinate()
        for step in steps:
            self.model.zero_grad()
            x = batch(step, replica).chunk(self.mesh.size(1))[shard].to(self.mesh.device_type)
            for is_last, part in enumerate([x] if self.schedule else x.chunk(2)):
                self.backward(part, bool(is_last))
            if clip:
                self.clip()
            balance(self.model, batch(step, replica))
            for optimizer in self.optimizers:
                optimizer.step()
        return self

    def weights(self):
        """Return whole tensors, made of this rank's own copies."""
        params = {name: x.detach().full_tensor() for name, x in self.model.named_parameters()}
        named = *params.items(), *self.model.named_buffers()
        return {name: tensor.to("cpu", copy=True) for name, tensor in named}

    def assert_matches_one_process(self, steps, every=0):
        own, expected = self.weights(), in_one_process(self.depth, self.mesh.size(0), steps, every)
        torch.testing.assert_close(own, {name: expected[name] for name in own}, rtol=0, atol=1e-6)
