"""Every compressor and synchronizer on a device: a fake one in ../mpi, a GPU in ../cuda.

`device` is as in device_verbs. The oracle is the same run on the CPU, which the tests of each
method compare with plain torch.
"""

import torch
from device_training import batch, model
from methods import optimizer_for
from torch.nn.parallel import DistributedDataParallel

import mpitrain as mt
from mpitrain import compressors, synchronizers

STEPS = 4
COMPRESSORS = {name: name for name in compressors.TABLE} | {
    "dgc": mt.DGC(0.05, warmup=0),
    "power_sgd": mt.PowerSGD(1, warmup=1),
}
SYNCHRONIZERS = {name: name for name in synchronizers.TABLE} | {
    "local_sgd": mt.LocalSGD(every=2),
    "diloco": mt.DiLoCo(every=2),
    "sparse_loco": mt.SparseLoCo(every=2),
    "cocod": mt.CoCoD(every=2),
    "easgd": mt.EASGD(every=2),
    "one_bit_adam": mt.OneBitAdam(start=2),
}
METHODS = {
    **{name: {"compressor": compressor} for name, compressor in COMPRESSORS.items()},
    **{name: {"synchronizer": synchronizer} for name, synchronizer in SYNCHRONIZERS.items()},
    "diloco+top_k": {"synchronizer": SYNCHRONIZERS["diloco"], "compressor": "top_k"},
    "lean_diloco, overlap": {"synchronizer": mt.LeanDiLoCo(every=2, overlap=True)},
    "gossip+int8": {"synchronizer": "gossip", "compressor": "int8"},
}
TIMING_DEPENDENT = ("ssp", "backup", "asp")
NOT_WITH_DDP = ("stale", "lasg", "majority_vote", "one_bit_adam", *TIMING_DEPENDENT)
DDP_METHODS = [name for name in METHODS if name not in NOT_WITH_DDP]


def with_optimizer(net, optimizer, options):
    """Return the module to call, the optimizer to step, and what has `synchronize`."""
    optimizer = mt.DistributedOptimizer(optimizer, net, **options)
    return net, optimizer, optimizer


def with_ddp(net, optimizer, options):
    """The same with the communication hook, on the default process group."""
    ddp = DistributedDataParallel(net, bucket_cap_mb=0.01)
    if "synchronizer" in options:
        return ddp, optimizer, mt.register_synchronizer(ddp, optimizer, **options)
    return ddp, optimizer, mt.register_compression(ddp, **options)


def trained(comm, device, wrap, options):
    """Return the flat parameters after some steps, in host memory."""
    net, place = model(device, width=64), device.on if device else torch.clone
    module, optimizer, state = wrap(net, optimizer_for(options, net.parameters(), 0.01), options)
    for step in range(STEPS):
        x, y = map(place, batch(step, comm.rank))
        optimizer.zero_grad()
        torch.nn.functional.mse_loss(module(x), y).as_subclass(torch.Tensor).backward()
        optimizer.step()
        if device and step == 2:  # the run on the CPU does not evaluate
            with state.averaged_model(), torch.no_grad():
                net(x)
    state.synchronize()
    flat = torch.cat([param.detach().view(-1) for param in net.parameters()])
    flat = device.read(flat) if device else flat
    state.close()  # or an overlapped exchange could outlast the device
    return flat


def assert_trains_as_on_the_cpu(comm, device, wrap, name):
    result = trained(comm, device, wrap, METHODS[name])
    assert all(torch.equal(result, other) for other in comm.all_gather_object(result))
    start = torch.cat([param.detach().view(-1) for param in model(width=64).parameters()])
    expected = trained(comm, None, wrap, METHODS["bsp" if name in TIMING_DEPENDENT else name])
    assert torch.cosine_similarity(result - start, expected - start, dim=0) > 0.8
    # A real GPU's products round differently, which can change what a compressor selects.
    real = torch.cuda.is_available() and "stand-in" not in torch.cuda.get_device_name()
    if not (real or name in TIMING_DEPENDENT):
        torch.testing.assert_close(result, expected, rtol=0, atol=0)
