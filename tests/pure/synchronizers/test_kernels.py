"""The passes of a round, against the separate torch operations that define their bits."""

import gc
from types import SimpleNamespace

import pytest
import torch

import mpitrain as mt
from mpitrain.compressors import RankContext, ResidualBuffer, Segment, native
from mpitrain.compressors.error_feedback import ErrorFeedback, Spans
from mpitrain.compressors.sign_bits import ScaledSigns
from mpitrain.synchronizers.local_steps.kernels import OuterStep, step_and_write_back, swap_delta
from tests.pure.compressors.test_compressors import answered, normal

STEPS = [(1, 0, True), (0.7, 0, True), (1, 0.75, True), (0.7, 0.9, True), (0.7, 0.9, False)]
each_dtype = pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)


@pytest.fixture(params=["C", "torch"])
def calls(request, monkeypatch):
    """Select the implementation. With C, the test must call a kernel."""
    find, names = native.fma_kernel, []
    if request.param == "torch":
        monkeypatch.setattr(native, "library", lambda: None)
    elif not find("mt_outer_step"):
        pytest.skip("the library is not built, or torch does not fuse on this CPU")
    monkeypatch.setattr(native, "fma_kernel", lambda name: names.append(name) or find(name))
    yield names
    assert request.param == "torch" or names and all(map(find, names))


def hard_values(rows, count=777):
    """Return rows with ordinary numbers, denormals, and all pairs of zeros and non-finite ones."""
    values, special = normal(rows, count), torch.tensor([0.0, -0.0, torch.inf, torch.nan])
    values[:, 100:200] *= 1e-39
    for row in range(rows):
        values[row, :64] = special[torch.arange(64) // 4 ** (row % 3) % 4]
    return values


def assert_same_bits(actual, expected):
    for pair in zip(actual, expected, strict=True):
        assert torch.equal(*(x.float().where(x == x, torch.nan).view(torch.int32) for x in pair))


def check_swap(param, anchor):
    expected = anchor.to(param.dtype, copy=True), param.float() - anchor
    swap_delta(param, anchor)
    assert_same_bits((param, anchor), expected)


def check_step(param, delta, velocity, lr, momentum, nesterov):
    """`velocity` has the shape and strides of `delta`."""
    new_velocity = delta.add(velocity, alpha=momentum) if momentum else velocity.clone()
    update = delta.add(new_velocity, alpha=momentum) if nesterov else new_velocity
    update = lr * (update if momentum else delta)
    flat = velocity.as_strided([velocity.numel()], [1]) if momentum else None
    step = OuterStep(lr, momentum, nesterov, flat)
    if param is None:
        step.compute(delta)
        assert_same_bits((delta, velocity), (update, new_velocity))
        return
    moved = (param.float() + update).to(param.dtype)
    step_and_write_back(param, delta, step)
    assert_same_bits((param, delta, velocity), (moved, moved, new_velocity))


@each_dtype
def test_the_swap_has_the_bits_of_torch(calls, dtype):
    param, anchor = hard_values(2)
    check_swap(param.to(dtype), anchor)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, None], ids=str)
def test_the_outer_step_has_the_bits_of_torch(calls, dtype):
    for options in STEPS:
        param, delta, velocity = hard_values(3)
        check_step(dtype and param.to(dtype), delta, velocity, *options)


def test_a_slice_leaves_its_neighbours_alone(calls):
    for where in slice(3, 3), slice(3, 4), slice(5, 42):
        rows, expected = normal(3, 50), normal(3, 50)
        check_swap(*rows[:2, where])
        check_step(*rows[:, where], *STEPS[3])
        expected[:, where] = rows[:, where]
        assert torch.equal(rows, expected)


@pytest.mark.parametrize("kind", ["transposed", "both transposed", "gaps", "float16", "subclass"])
def test_other_tensors_get_the_same_result(kind, monkeypatch):
    monkeypatch.setattr("mpitrain.synchronizers.local_steps.kernels.CACHE_CHUNK", 25)

    class Logged(torch.Tensor):
        @classmethod
        def __torch_function__(cls, function, types, args=(), kwargs=None):
            seen.append(function)
            return super().__torch_function__(function, types, args, kwargs)

    seen, (param, buffer, velocity) = [], normal(3, 6, 6)
    if kind == "both transposed":
        buffer, velocity = buffer.T, velocity.T
    others = {"gaps": normal(6, 12)[:, ::2], "float16": param.half()}
    param = param.as_subclass(Logged) if kind == "subclass" else others.get(kind, param.T)
    check_swap(param, buffer)
    check_step(param, buffer, velocity, *STEPS[3])
    assert (torch.Tensor.add_ in seen) == (kind == "subclass")


def test_autograd_notices_a_changed_parameter(calls):
    for write in swap_delta, lambda *tensors: step_and_write_back(*tensors, OuterStep()):
        param = torch.nn.Parameter(torch.ones(4))
        loss = param.square().sum()
        write(param, torch.ones(4))
        with pytest.raises(RuntimeError, match="modified by an inplace operation"):
            loss.backward()


def test_no_kernel_is_used_where_torch_rounds_twice(monkeypatch):
    monkeypatch.setattr(native, "_torch_uses_fma", native._torch_uses_fma.__wrapped__)
    monkeypatch.setattr(torch.Tensor, "add_", lambda x, y, alpha: x + alpha * y)
    assert native.fma_kernel("mt_outer_step") is None


def test_an_older_library_keeps_its_own_kernels(monkeypatch):
    old = {name: getattr(native.library(), name, None) for name in native._FUNCTIONS}
    monkeypatch.setattr(
        native, "library", lambda: SimpleNamespace(**old) if all(old.values()) else None
    )
    check_swap(*hard_values(2))
    check_exchange(mt.Int1(), 3, 1100, 0.85, 1.0)


# -- the exchange --------------------------------------------------------------------------------


def round_to_signs(values, gain):
    """Return what one chunk decodes to."""
    blocks = torch.nn.functional.pad(values, (0, -len(values) % 256)).view(-1, 8, 32)
    used, sums = (blocks != 0).any(2, keepdim=True), blocks.abs().flatten(1)
    while sums.shape[1] > 1:
        sums = torch.add(*sums.chunk(2, dim=1))
    scales = sums[..., None] / (32 * used.sum(1, keepdim=True).clamp(min=1)) * gain
    scales = (scales.view(torch.int32) & -(1 << 16)).view(torch.float32)
    return torch.where(blocks < 0, -scales, scales).where(used, 0).flatten()[: len(values)]


def check_exchange(codec, size, count, decay, scale, unused=0):
    """Run error feedback in place on `size` ranks. The last `unused` values have no gradient."""
    values, residuals = normal(2, size, count)
    values[:, 32:64] = residuals[:, 32:64] = 0
    values[0, 300:301] = torch.nan
    used, decayed = count - unused, residuals * decay
    inputs = values.add(decayed, alpha=scale)
    inputs[:, used:] = 0
    sent = torch.stack([round_to_signs(row, codec.gain) for row in inputs])
    errors, means, chunk = inputs - sent, [], -(-count // (256 * size)) * 256
    for owner in range(size):
        own = slice(owner * chunk, (owner + 1) * chunk)
        mean = (sum(sent[1:, own], sent[0, own]) / size).add(errors[owner, own], alpha=1 / size)
        mean = mean.clamp(-codec.limit, codec.limit)
        means.append(round_to_signs(mean, codec.gain))
        errors[owner, own] = size * (mean - means[-1])
    errors /= scale
    errors[:, used:] += decayed[:, used:]

    segments, running = [Segment(0, used), Segment(used, count, used=False)][: 1 + bool(unused)], []
    for rank, (row, residual) in enumerate(zip(values, residuals, strict=True)):
        spans, ctx = Spans(residual, residual, decay), RankContext(rank, size, scale=scale)
        running.append(ErrorFeedback().run(codec.talk, codec, row, spans, segments, ctx))
    answers = [None] * size
    for _ in range(2):
        requests = (steps.send(x) for steps, x in zip(running, answers, strict=True))
        collectives, messages, peers = zip(*requests, strict=True)
        answers = answered(collectives[0], messages, peers)[1]
    for steps, answer in zip(running, answers, strict=True):
        with pytest.raises(StopIteration):
            steps.send(answer)
    assert_same_bits((values, residuals), (torch.cat(means).expand(size, -1), errors))


@pytest.mark.parametrize(
    "arguments",
    [
        (mt.Int1(), 2, 2048, 0.85, 1.0),
        (mt.Int1(), 3, 2500, 0.85, 1 / 3),
        (mt.Int1(), 3, 1100, 0.85, 1 / 3, 200),
        (mt.Int1(), 5, 700, 1.0, 1.0),  # two ranks own nothing
        (ScaledSigns(limit=0.5), 3, 1100, 0.85, 1.0),
    ],
    ids=str,
)
def test_a_one_bit_exchange_has_the_bits_of_torch(calls, arguments):
    check_exchange(*arguments)


def test_the_c_kernel_adds_the_residual_as_it_encodes(calls):
    check_exchange(mt.Int1(), 2, 600, 0.85, 1.0)
    assert ("mt_add_decayed" in calls) == (native.library() is None)


@pytest.mark.parametrize("codec", [mt.Int1(), mt.EFSign()], ids=repr)
def test_the_owner_holds_no_copy_of_its_chunk_during_the_all_gather(codec):
    chunk = 37 * 256
    values, residual = normal(2, 2 * chunk)
    steps = codec.talk(codec, values, residual, [], RankContext(0, 2))
    assert steps.send(next(steps).message).collective == "all_gather"
    tensors = (x for x in gc.get_objects() if type(x) is torch.Tensor)
    assert not [x for x in tensors if x.shape == (chunk,) and x._base is None]


# -- the residual's decay ------------------------------------------------------------------------


def buffer_of_ones(in_place=True):
    flat, buffer = torch.zeros(8), ResidualBuffer(lambda kind: True)
    slot = SimpleNamespace(index=0, view=flat)
    layout = SimpleNamespace(flats={(0, 0, None): flat}, kinds=[(0, 0, None)], slots=[slot])
    buffer.in_place = in_place
    buffer.begin(layout, adds=False)
    buffer.load_state_dict(["w"], {"w": torch.ones(8)})
    return buffer, layout


@pytest.mark.parametrize("in_place", [True, False])
@pytest.mark.parametrize("reader", ["state_dict", "norm", "release", "average", "spans"])
def test_every_reader_sees_the_decayed_residual(reader, in_place):
    buffer, layout = buffer_of_ones(in_place)
    buffer.multiply(0.5)
    buffer.multiply(0.25)
    seen = []
    read = {
        "state_dict": lambda: buffer.state_dict(["w"])["w"],
        "norm": lambda: buffer.norm() / 8**0.5,
        "release": lambda: buffer.release()[0],
        "average": lambda: buffer.average(lambda flat: seen.append(flat.clone())) or seen[0],
        "spans": lambda: buffer.spans(layout.kinds[0], layout.slots[0].view)[0],
    }
    assert torch.allclose(torch.as_tensor(read[reader]()), torch.tensor(0.125))


def test_each_residual_decays_once_whether_or_not_it_is_exchanged():
    buffer, layout = buffer_of_ones()
    buffer.multiply(0.5)
    buffer.begin(layout, adds=False)
    decays = []
    for where in slice(4, 6), slice(0, 2), slice(4, 6):
        spans = buffer.take_spans(layout.kinds[0], layout.slots[0].view[where])
        spans.residual.copy_(spans.previous * spans.decay + 1)
        decays.append(spans.decay)
    buffer.commit()
    assert decays == [0.5, 0.5, 1]
    assert buffer.state_dict(["w"])["w"].tolist() == [1.5, 1.5, 0.5, 0.5, 2.5, 2.5, 0.5, 0.5]
