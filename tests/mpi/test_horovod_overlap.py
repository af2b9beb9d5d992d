"""Horovod's optimizer sends during backward, and still computes what plain torch does."""

import gc

import pytest
import torch
from fake_device import FakeDevice, a_device

import mpitrain.horovod as hvd
from mpitrain.errors import Disagreement, UsageError
from mpitrain.horovod import flat, queues

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.long]
STEPS = 5


@pytest.fixture(autouse=True)
def events(comm, monkeypatch):
    """Overlap as between nodes, with a bucket for each parameter.

    The list gets "bucket" for each copy that is sent.
    """
    hvd.init()
    found, launch = [], queues.BucketQueue.launch

    def recorded(self, *args):
        found.append("bucket")
        return launch(self, *args)

    monkeypatch.setattr(queues.BucketQueue, "launch", recorded)
    monkeypatch.setattr(flat, "overlap_pays", lambda *_: True)
    monkeypatch.setattr(flat, "MIN_BUCKET_BYTES", 1)
    monkeypatch.setattr(flat, "BUCKET_BYTES", 1)
    return found


@pytest.fixture(params=["between nodes", "within a node"])
def either_place(request, events, monkeypatch):
    monkeypatch.setattr(flat, "overlap_pays", lambda *_: request.param == "between nodes")


def net():
    torch.manual_seed(3)
    layers = torch.nn.Linear(4, 8), torch.nn.Tanh(), torch.nn.Linear(8, 8), torch.nn.Linear(8, 1)
    return torch.nn.Sequential(*layers).double()


def backward(model, step, rank):
    x = torch.randn(8, 4, generator=torch.Generator().manual_seed(10 * step + rank)).double()
    (model(x) - x.sum(1, keepdim=True)).square().mean().backward()


def sgd(params):
    return torch.optim.SGD(params, lr=0.05)


def expected(program, ranks_of, divisor, steps=STEPS):
    """Return the model after plain SGD on the sum of each rank's p.grad after `program`."""
    model = net()
    for step in range(steps):
        total = [torch.zeros_like(p) for p in model.parameters()]
        for rank in ranks_of(step):
            model.zero_grad()
            program(model, step, rank)
            for x, p in zip(total, model.parameters(), strict=True):
                x += 0 if p.grad is None else p.grad
        for x, p in zip(total, model.parameters(), strict=True):
            p.data -= 0.05 * x / divisor
    return model


def train(model, optimizer, program, steps=STEPS):
    for step in range(steps):
        optimizer.zero_grad()
        program(model, step, hvd.rank())
        optimizer.step()


def assert_same(model, reference, tolerance=1e-12):
    torch.testing.assert_close(model.state_dict(), reference.state_dict(), rtol=0, atol=tolerance)


@pytest.mark.parametrize("passes", [1, 3])
@pytest.mark.parametrize(
    "options",
    [{}, {"op": hvd.Sum}, {"gradient_predivide_factor": 2}, {"compression": hvd.Compression.fp16}],
    ids=["average", "sum", "predivide", "fp16"],
)
def test_buckets_are_launched_once_and_before_the_last_backward_ends(comm, events, options, passes):
    def program(model, step, rank):
        for number in range(passes):
            events.append("backward")
            backward(model, passes * step + number, rank)
        events.append("end")

    def watch(module, args, output):
        output.register_hook(lambda _: events.append("first layer"))

    model = net()
    model[0].register_forward_hook(watch)
    groups = [[p for p in model.parameters() if p.dim() == dim] for dim in (2, 1)]
    optimizer = hvd.DistributedOptimizer(
        sgd([{"params": group} for group in groups]), backward_passes_per_step=passes, **options
    )
    train(model, optimizer, program, 1)
    events.clear()
    optimizer.zero_grad()
    program(model, 1, comm.rank)
    optimizer.step()
    last = ["backward", *["bucket"] * 4, "first layer", "bucket", "bucket", "end"]
    assert events == ["backward", "first layer"] * (passes - 1) + last
    reference = expected(
        program, lambda _: range(comm.size), 1 if "op" in options else comm.size, 2
    )
    assert_same(model, reference, 5e-3 if "compression" in options else 1e-12)


def changes_data_on_one_rank(model, step, rank):
    backward(model, step, rank)
    if rank == 1 and step:
        model[2].weight.grad.data.neg_()


def accumulates_unevenly(model, step, rank):
    for number in range(1 + (step + rank) % 3):
        backward(model, step + 100 * number, rank)


def discards_a_backward_on_one_rank(model, step, rank):
    if rank == 0 and step == 2:
        backward(model, 99, rank)
        model.zero_grad()
    backward(model, step, rank)


def leaves_parameters_unused(model, step, rank):
    if (step, rank) != (3, 0):
        backward(model if (step + rank) % 2 else model[:3], step, rank)


def freezes_a_layer(model, step, rank):
    model[0].requires_grad_(step not in (0, 3))
    backward(model, step, rank)


@pytest.mark.parametrize(
    "program",
    [
        changes_data_on_one_rank,
        accumulates_unevenly,
        discards_a_backward_on_one_rank,
        leaves_parameters_unused,
        freezes_a_layer,
    ],
)
def test_a_step_reduces_what_the_gradients_hold_at_that_moment(comm, either_place, program):
    model = net()
    train(model, hvd.DistributedOptimizer(sgd(model.parameters())), program)
    assert_same(model, expected(program, lambda _: range(comm.size), comm.size))


def test_a_program_that_always_changes_gradients_rarely_sends_them_twice(events):
    def program(model, step, rank):
        events.clear()
        backward(model, step, rank)
        early.append(bool(events))
        torch.nn.utils.clip_grad_norm_(model.parameters(), 0.01 if step < 9 else 1e9)

    model, early = net(), []
    train(model, hvd.DistributedOptimizer(sgd(model.parameters())), program, 19)
    assert [step for step, sent in enumerate(early) if sent] == [1, 3, 7, 15, 16, 17, 18]


@pytest.mark.parametrize("own_steps", [0, 2])
def test_a_rank_that_joins_adds_zeros_even_after_a_backward(comm, either_place, own_steps):
    model = net()
    optimizer = hvd.DistributedOptimizer(sgd(model.parameters()))
    train(model, optimizer, backward, STEPS if comm.rank else own_steps)
    if comm.rank == 0:
        backward(model, 99, 0)
        del optimizer
    hvd.join()
    hvd.broadcast_parameters(model.state_dict(), 1)
    assert_same(model, expected(backward, lambda s: range(s >= own_steps, comm.size), comm.size))


def test_two_optimizers_overlap_in_one_backward_and_reuse_channels(comm, events):
    gc.collect()
    counts = []
    for _ in range(2):
        model = net()
        optimizers = [hvd.DistributedOptimizer(sgd(m.parameters())) for m in (model[:2], model[2:])]
        for step in range(STEPS):
            model.zero_grad()
            events.clear()
            backward(model, step, comm.rank)
            assert len(events) == (6 if step else 0)
            [optimizer.step() for optimizer in optimizers]
        assert_same(model, expected(backward, lambda _: range(comm.size), comm.size))
        backward(model, 99, comm.rank) if comm.rank else None  # in flight for the next owner
        del optimizers
        assert not any(p._post_accumulate_grad_hooks for p in model.parameters())
        counts.append(len(queues.queues_of(comm)))
    assert counts[0] == counts[1]


@pytest.mark.parametrize("set_to_none", [True, False])
def test_gradients_that_the_program_holds_are_reduced_where_they_lie(
    comm, either_place, set_to_none
):
    model, ranks = net(), range(comm.size)
    optimizer = hvd.DistributedOptimizer(sgd(model.parameters()), op=hvd.Sum)
    first, own_buffer, held = model[0].bias, torch.zeros(8).double(), []
    for step in range(STEPS):
        optimizer.zero_grad(set_to_none)
        first.grad = own_buffer.zero_()[:]
        leaves_parameters_unused(model, step, comm.rank)
        if set_to_none or not held:
            held = [(p, p.grad) for p in model.parameters() if p.grad is not None]
        optimizer.step()
        assert all(torch.equal(grad, p.grad) for p, grad in [*held, (first, own_buffer)])
    assert_same(model, expected(leaves_parameters_unused, lambda _: ranks, 1))


def keeps_and_replaces(model, step, rank):
    backward(model, step, rank)
    local = model[0].bias.grad
    model[0].bias.grad = local.clamp(-0.01, 0.01)
    model.kept = local, local.clone()


def swaps_and_transposes(model, step, rank):
    backward(model, step, rank)
    model[0].bias.grad, model[2].bias.grad = model[2].bias.grad, model[0].bias.grad
    model[2].weight.grad = model[2].weight.grad.t()


def brings_new_tensors(model, step, rank):
    model.zero_grad()
    model[0].bias.grad = own = torch.zeros(8).double()
    backward(model, step, rank)
    assert model[0].bias.grad is own


@pytest.mark.parametrize("program", [keeps_and_replaces, swaps_and_transposes, brings_new_tensors])
def test_a_program_may_assign_its_gradients(comm, either_place, program):
    model = net()
    optimizer = hvd.DistributedOptimizer(sgd(model.parameters()))
    for step in range(STEPS):
        optimizer.zero_grad()
        program(model, step, comm.rank)
        with torch.inference_mode():
            optimizer.step()
        assert program is not keeps_and_replaces or torch.equal(*model.kept)
    assert_same(model, expected(program, lambda _: range(comm.size), comm.size))


HEADS = "depth", "edges", "normals"


def heads_in(order):
    torch.manual_seed(0)
    heads = {name: torch.nn.Linear(4, 4).double() for name in HEADS}
    return torch.nn.ModuleDict({name: heads[name] for name in order})


def heads_backward(model, step, rank, names=HEADS):
    x = torch.randn(8, 4, generator=torch.Generator().manual_seed(10 * step + rank)).double()
    sum((model[n](x) - x.roll(HEADS.index(n), 1)).square().mean() for n in names).backward()


def head_optimizers(model, sizes, **options):
    heads = iter(model.values())
    parts = [[p for _ in range(size) for p in next(heads).parameters()] for size in sizes]
    plain = [torch.optim.SGD(params, lr=0.1, momentum=0.9) for params in parts]
    return [hvd.DistributedOptimizer(x, model.named_parameters(), **options) for x in plain]


class Doubling(hvd.Compression.none):
    compress = staticmethod(lambda x: (2 * x, None))
    decompress = staticmethod(lambda x, _: x / 2)


@pytest.mark.many_ranks
@pytest.mark.parametrize("options", [{}, {"compression": Doubling}], ids=["none", "custom"])
@pytest.mark.parametrize("sizes", [[3], [1, 1, 1], [2, 1]], ids=str)
def test_gradients_are_matched_by_name_also_across_optimizers(comm, sizes, options):
    turn = comm.rank % 3
    model, alone = heads_in(HEADS[turn:] + HEADS[:turn]), heads_in(HEADS)
    optimizers = head_optimizers(model, sizes, op=hvd.Sum, **options)
    theirs = torch.optim.SGD(alone.parameters(), lr=0.1, momentum=0.9)
    for step in range(3):
        model.zero_grad()
        heads_backward(model, step, comm.rank)
        for optimizer in optimizers:
            optimizer.step()
        alone.zero_grad()
        for rank in range(comm.size):
            heads_backward(alone, step, rank)
        theirs.step()
    assert_same(model, alone)


def test_an_optimizer_that_another_rank_stepped_early_takes_no_further_backward(comm):
    model = heads_in(HEADS[::-1] if comm.rank else HEADS)
    first, _, last = head_optimizers(model, [1, 1, 1])
    heads_backward(model, 0, comm.rank)
    first.step()
    heads_backward(model, 1, comm.rank)
    with pytest.raises(Disagreement, match="step the optimizers in the same order"):
        last.step()


def test_a_gradient_that_only_another_rank_has_computed_is_not_taken_for_zero(comm):
    model = heads_in(HEADS[::-1] if comm.rank else HEADS)
    optimizers = head_optimizers(model, [1, 1, 1])
    heads_backward(model, 0, comm.rank, list(model)[:1])
    with pytest.raises(Disagreement, match="deadlock.*'gradient of depth.bias'"):
        optimizers[0].step()
    hvd.global_process_set.negotiator._pending.clear()


def test_optimizer_state_is_broadcast_by_name(comm):
    model = heads_in(HEADS[::-1] if comm.rank else HEADS)
    direction = -1 if comm.rank else 1
    groups = [{"params": list(head.parameters())[::direction]} for head in model.values()]
    optimizer = hvd.DistributedOptimizer(sgd(groups), model.named_parameters())
    for group, (name, head) in zip(optimizer.param_groups, model.items(), strict=True):
        if comm.rank == 0:
            group["lr"] = HEADS.index(name)
            optimizer.state.update({p: {"copy": p.detach().clone()} for p in head.parameters()})
    hvd.broadcast_optimizer_state(optimizer, 0)
    assert [group["lr"] for group in optimizer.param_groups] == list(map(HEADS.index, model))
    assert all(torch.equal(optimizer.state[p]["copy"], p) for p in model.parameters())

    first = head_optimizers(model, [1])[0]
    hvd.broadcast_optimizer_state(first, 0)  # there is nothing to mix up yet
    first.param_groups[0]["lr"] = HEADS.index(next(iter(model)))
    with pytest.raises(Disagreement, match="'depth.bias' on rank 0.* same order"):
        hvd.broadcast_optimizer_state(first, 0)


def test_a_process_set_overlaps_among_its_members(comm, events):
    members, model = hvd.add_process_set([0, comm.size - 1]), net()
    optimizer = hvd.DistributedOptimizer(sgd(model.parameters()), process_set=members)
    if members.included():
        train(model, optimizer, backward)
        assert_same(model, expected(backward, lambda _: members.ranks, 2))
        events.clear()
    backward(model, 99, comm.rank)
    assert len(events) == 6 * members.included()
    hvd.remove_process_set(members)


def test_a_custom_compressor_sees_each_gradient_once_in_a_step(comm):
    class Counting(hvd.Compression.none):
        shapes = []

        @classmethod
        def compress(cls, tensor):
            cls.shapes.append(tensor.shape)
            return tensor, None

    model = net()
    optimizer = hvd.DistributedOptimizer(sgd(model.parameters()), compression=Counting)
    train(model, optimizer, changes_data_on_one_rank)
    assert Counting.shapes == [p.shape for p in model.parameters()] * STEPS


@pytest.fixture
def device(monkeypatch, comm):
    with a_device(monkeypatch, comm, FakeDevice(comm.rank)) as made:
        yield made


def test_alltoall_takes_a_tensor_on_a_device(comm, device):
    rows = device.on(torch.arange(comm.size * (comm.size + 1) // 2) + 100.0 * comm.rank)
    received, counts = hvd.alltoall(rows, splits=[rank + 1 for rank in range(comm.size)])
    own = torch.arange(comm.rank + 1.0) + comm.rank * (comm.rank + 1) // 2
    assert torch.equal(device.read(received), torch.cat([own + 100 * r for r in range(comm.size)]))
    assert counts.is_cpu and counts.tolist() == [comm.rank + 1] * comm.size


def test_a_rank_may_join_while_the_others_use_a_device(comm, device):
    if comm.rank:
        x, others = device.on(torch.ones(comm.size)), comm.size - 1
        found = [hvd.allgather(x), hvd.reducescatter(x, op=hvd.Sum), hvd.broadcast(x, 1)]
        hvd.allreduce_(x, op=hvd.Sum)
    hvd.join()
    if comm.rank:
        wanted = [[1] * comm.size * others, [others], [1] * comm.size, [others] * comm.size]
        assert [device.read(result).tolist() for result in (*found, x)] == wanted


def test_buckets_on_a_device_overlap_also_beside_a_rank_that_has_joined(comm, device, events):
    p = device.on(torch.zeros(300)).requires_grad_()
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD([p], lr=1.0), op=hvd.Sum)
    for step in range(4 if comm.rank else 2):
        p.grad = device.on(torch.ones(300))
        events.clear()
        for hook in p._post_accumulate_grad_hooks.values():  # autograd drops the tensor's class
            hook(p)
        assert len(events) == (step in (1, 2))  # the overlap then pauses
        optimizer.step()
    hvd.join()
    assert (
        device.read(p.detach()).tolist()
        == [2 - 4 * comm.size if comm.rank else -2 * comm.size] * 300
    )


def test_a_hook_after_the_wrap_changes_the_gradient_that_is_reduced(comm):
    def clip(param):
        param.grad = param.grad.clamp(-0.1, 0.1)

    def clipped(model, step, rank):
        backward(model, step, rank)
        torch.nn.utils.clip_grad_value_(model.parameters(), 0.1)

    model = net()
    optimizer = hvd.DistributedOptimizer(sgd(model.parameters()))
    for param in model.parameters():
        param.register_post_accumulate_grad_hook(clip)
    for step in range(STEPS):
        optimizer.zero_grad()
        backward(model, step, comm.rank)
        optimizer.step()
    oracle = expected(clipped, lambda step: range(comm.size), comm.size)
    torch.testing.assert_close(list(model.parameters()), list(oracle.parameters()))


def test_a_rank_without_a_gradient_adds_zeros_of_the_grad_dtype(comm):
    param = torch.zeros(3, dtype=torch.bfloat16, requires_grad=True)
    param.grad_dtype = torch.float32
    optimizer = hvd.DistributedOptimizer(sgd([param]), op=hvd.Sum)
    if comm.rank == 0:
        param.grad = torch.full((3,), 1025.0)
    optimizer.synchronize()
    assert param.grad.tolist() == [1025] * 3


def test_torchs_sync_batch_norm_is_refused_until_there_is_a_process_group():
    model = torch.nn.Sequential(torch.nn.SyncBatchNorm(2))
    optimizer = hvd.DistributedOptimizer(sgd(model.parameters()))
    compiled = torch.compile(model, backend="eager", fullgraph=True)
    compiled.eval()(torch.randn(4, 2))
    with pytest.raises(UsageError, match="nn.SyncBatchNorm is trained on several ranks"):
        model.train()(torch.randn(4, 2))
    torch.distributed.init_process_group()
    try:
        with pytest.raises(ValueError, match="expected input tensor to be on GPU"):  # torch's own
            model(torch.randn(4, 2))
    finally:
        torch.distributed.destroy_process_group()
    optimizer.zero_grad()
