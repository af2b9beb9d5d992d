"""Runs collectives and checks their results. Rank 0 prints each one's name before UCC's trace."""

import torch

import mpitrain as mt

COUNT = 3 << 14
LIBRARY = {"algorithm": "library"}
comm = mt.init()
total = comm.size * (comm.size + 1) / 2


def begin(name):
    if comm.rank == 0:
        print(f"case {name}", flush=True)


def values(dtype=torch.float32):
    return torch.full((COUNT,), comm.rank + 1, dtype=dtype)


for dtype in "float32", "float64", "int32", "bfloat16", "float16":
    begin(f"sum of {dtype}")
    assert (comm.all_reduce(values(getattr(torch, dtype)), **LIBRARY) == total).all()
for op, expected in ("mean", total / comm.size), ("max", comm.size), ("min", 1):
    begin(op)
    assert (comm.all_reduce(values(), op, **LIBRARY) == expected).all()
begin("reduce_scatter")
assert (comm.reduce_scatter(values(), **LIBRARY) == total).all()
begin("uneven reduce_scatter")
assert (comm.reduce_scatter(values()[1:], **LIBRARY) == total).all()
begin("all_gather")
assert (torch.arange(comm.size) + 1 == comm.all_gather(values(), **LIBRARY).T).all()
begin("all_gather_v")
blocks = [torch.full((COUNT * rank,), rank + 1.0) for rank in range(comm.size)]
assert comm.all_gather_v(blocks[comm.rank], **LIBRARY).equal(torch.cat(blocks))
begin("broadcast")
assert (comm.broadcast(values(), **LIBRARY) == 1).all()
for algorithm in "auto", "ring":
    begin(algorithm)
    assert (comm.all_reduce(values(), algorithm=algorithm) == total).all()

for algorithm in "auto", "library":
    begin("other")
    model = torch.nn.Linear(COUNT, 1, bias=False)
    sgd = torch.optim.SGD(model.parameters())
    optimizer = mt.DistributedOptimizer(sgd, model, algorithm=algorithm)
    begin(f"gradients with {algorithm}")
    model(values()).backward()
    assert (model.weight.grad == total / comm.size).all()
    begin("other")
    optimizer.step()
