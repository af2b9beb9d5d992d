"""The program's own gradient hooks see this rank's gradient, and what they change is averaged."""

import pytest
import torch
from hooked import Net, data, grads, mean_of, plain, same, wrap
from methods import batch, loss_of, network, optimizer_for, values

import mpitrain as mt
from mpitrain.comm.threaded import run

STEPS = 4


def clamp(param):
    param.grad.clamp_(-300, 300)


def in_place(net):
    return [p.register_post_accumulate_grad_hook(clamp) for p in net.parameters()]


def by_assignment(net):
    def hook(param):
        param.grad = param.grad.clamp(-300, 300)

    return [p.register_post_accumulate_grad_hook(hook) for p in net.parameters()]


def on_another_parameter(net):
    return [net.a.bias.register_post_accumulate_grad_hook(lambda _: clamp(net.c.weight))]


def on_nodes(net):
    net.nodes = {p: torch.autograd.graph.get_gradient_edge(p).node for p in net.parameters()}
    return [node.register_hook(lambda *_, p=p: clamp(p)) for p, node in net.nodes.items()]


def accumulate(net, rank, step, no_sync=torch.enable_grad):
    with no_sync():
        plain(net, rank, step + 50)
    plain(net, rank, step)


def local_gradients(register, rank, step):
    register(net := Net())
    accumulate(net, rank, step)
    return grads(net)


@pytest.mark.parametrize("register", [in_place, by_assignment, on_another_parameter, on_nodes])
@pytest.mark.parametrize(
    "schedule, first", [("at_end", -1), ("wait_free", 0), ("priority", 2), ("dear", 2)]
)
def test_the_mean_is_that_of_the_gradients_as_the_hooks_leave_them(register, schedule, first):
    def program(comm):
        net, seen = Net(), []
        if first < 0:
            register(net)
        opt = wrap(net, comm, schedule=schedule)
        opt.param_groups[0]["lr"] = 0.0
        for step in range(STEPS):
            if step == first:
                register(net)
            accumulate(net, comm.rank, step, opt.no_sync)
            opt.synchronize()
            seen.append(grads(net))
            opt.step()
            opt.zero_grad()
        return seen

    for seen in run(2, program):
        for step in range(max(first, 0), STEPS):
            assert same(seen[step], mean_of([local_gradients(register, r, step) for r in (0, 1)]))


@pytest.mark.parametrize("register", [in_place, on_nodes])
def test_buckets_leave_during_backward_on_a_rank_and_in_a_step_without_such_hooks(register):
    def program(comm):
        net, early = Net(), []
        opt = wrap(net, comm, schedule="wait_free", bucket_bytes=1)
        net.c.bias.register_hook(lambda grad: None)
        handles = register(net) if comm.rank == 1 else []
        for step in range(STEPS):
            for handle in handles if step == 2 else ():
                handle.remove()
            plain(net, comm.rank, step)
            early.append(opt.gradients.early)
        return early[1], early[-1]

    assert run(3, program) == [(5, 5), (0, 5), (5, 5)]


def test_a_hook_on_one_node_is_found_in_the_first_backward():
    def program(comm):
        net, seen = Net(), []
        opt = wrap(net, comm)
        node = torch.autograd.graph.get_gradient_edge(net.b.weight).node
        node.register_hook(lambda *_: seen.append(net.b.weight.grad is not None))
        for step in range(STEPS):
            plain(net, comm.rank, step)
            opt.zero_grad()
        return seen

    assert run(2, program) == [[True] * STEPS] * 2


def test_a_multi_grad_hook_keeps_the_gradients_of_this_rank():
    def program(comm):
        net, seen = Net(), []
        opt = wrap(net, comm)
        torch.autograd.graph.register_multi_grad_hook(list(net.parameters()), seen.append)
        for step in range(STEPS):
            plain(net, comm.rank, step)
            opt.zero_grad()
        return seen[-1]

    (net := Net())(data(1, STEPS - 1)).square().sum().backward()
    assert same(run(2, program)[1], grads(net))


@pytest.mark.parametrize(
    "options",
    [
        {"compressor": "top_k"},
        {"compressor": "int8", "schedule": "dear"},
        {"synchronizer": mt.LocalSGD(every=2, start=2)},
    ],
    ids=str,
)
def test_a_mask_after_the_wrap_trains_like_a_mask_on_the_incoming_gradient(options):
    def program(comm, after_accumulation):
        net = network()
        inner = optimizer_for(options, net.parameters(), 0.1)
        opt = mt.DistributedOptimizer(inner, net, comm, bucket_bytes=4096, **options)

        def mask(param):
            param.grad.relu_()

        for param in net.parameters():
            if after_accumulation:
                param.register_post_accumulate_grad_hook(mask)
            else:
                param.register_hook(torch.relu)
        for step in range(STEPS):
            opt.zero_grad()
            loss_of(net, batch(comm.rank, step)).backward()
            opt.step()
        opt.synchronize()
        return values(net)

    network()  # draws the weights once, before the threads would race for the generator
    found, expected = run(3, lambda c: program(c, True)), run(3, lambda c: program(c, False))
    assert torch.equal(found[2], expected[2])
