"""The Triton kernels of the casts and block quantizers, which `fused` checks and launches.

They follow the contract of native/codes.h. `count` values are split into chunks of `chunk`, of
which the last may be shorter. Each chunk has a row of `messages`, `stride` elements after the one
before. A program handles one block of a chunk. With 16 bits, `messages` has the dtype of the cast.
With 1 bit, it has the format of `sign_bits`.

The kernels of `sweeps` are here too. They follow native/sweeps.c, and have neither chunks nor rows.
"""

import inspect
from typing import Any

import triton
import triton.language as tl

from mpitrain.compressors import formats

BLOCK = tl.constexpr(formats.BLOCK)
LENGTH = tl.constexpr(formats.Rule.LENGTH.value)
AVERAGE = tl.constexpr(formats.Rule.AVERAGE.value)
ONE = tl.constexpr(formats.Rule.ONE.value)
ADAPTIVE = tl.constexpr(formats.Rule.ADAPTIVE.value)
GROUPS = tl.constexpr(formats.GROUPS)
GROUP = tl.constexpr(formats.GROUP)
GAIN = tl.constexpr(formats.INT1_GAIN)
MIN_EXPONENT = tl.constexpr(formats.MIN_EXPONENT)
LOST_DEPTH = tl.constexpr(formats.LOST_DEPTH)
SMALL_DEPTH = tl.constexpr(formats.SMALL_DEPTH)
MAX_DEPTH = tl.constexpr(formats.MAX_DEPTH)
MIN_EXCESS = tl.constexpr(formats.MIN_EXCESS)
MIN_LOST = tl.constexpr(formats.MIN_LOST)
MARGIN_8 = tl.constexpr(formats.MARGINS[8])
MARGIN_4 = tl.constexpr(formats.MARGINS[4])
MIN_TOP = tl.constexpr(formats.MIN_TOP)
MAX_TOP = tl.constexpr(formats.MAX_TOP)


def _kernel(function: Any) -> Any:
    """Compile one binary for all sizes and addresses, so that the one that runs was checked."""
    names = [name for name in inspect.signature(function).parameters if name.islower()]
    return triton.jit(function, do_not_specialize=names)


@_kernel
def encode(
    values: tl.tensor,
    messages: tl.tensor,
    count: tl.int64,
    chunk: tl.int64,
    stride: tl.int64,
    residual: tl.tensor,
    residual_count: tl.int64,  # `count`, or 0 for no residual
    seed: tl.int64,  # this and the next two are `fused.Seeds`
    key: tl.int64,
    stream: tl.int64,
    BITS: tl.constexpr,
    LEVELS: tl.constexpr,
    RULE: tl.constexpr,
    STOCHASTIC: tl.constexpr,
) -> None:
    row, block, blocks, start, mask = _locate(count, chunk)
    lanes = tl.arange(0, BLOCK)
    message = messages + row * stride
    x = _widen(tl.load(values + start + lanes, mask))
    x = tl.where(mask, x, 0.0)
    if BITS == 16:
        rounded = _narrow(x, messages.dtype.element_ty)
        tl.store(message + block * BLOCK + lanes, rounded, mask)
        decoded = _widen(rounded)
    elif BITS == 1:
        decoded = _encode_signs(x, message, block, blocks)
    else:
        scale = _scale(x, LEVELS, RULE)
        noise = _noise(seed, key, stream + row, block) if STOCHASTIC else tl.zeros_like(x)
        if RULE >= AVERAGE and RULE <= ONE:
            integers = (x > 0).to(tl.int32) - (x < 0).to(tl.int32)
        else:
            y = _divide(x, scale)
            y = tl.where(y == y, y, 0.0)
            if STOCHASTIC:
                y = tl.minimum(tl.maximum(y, -LEVELS), LEVELS)
                y += noise
            # Adding 1.5 * 2^23 rounds to even, and leaves the integer in the low bits.
            integers = (y + 12582912.0).to(tl.int32, bitcast=True) - 0x4B400000
        if RULE == ADAPTIVE:
            log_scale = _log_scale(x, BITS)
            if log_scale < 0:
                scale = log_scale
                integers = _round_to_log_levels(x, scale, noise, BITS)
        decoded = _to_values(integers, scale, BITS)
        WIDTH: tl.constexpr = BLOCK * BITS // 8
        if BITS < 8:
            digits = (integers + (8 if BITS == 4 else 1)) << (lanes // WIDTH * BITS)
            integers = tl.sum(tl.reshape(digits, (8 // BITS, WIDTH)), 0)
        tl.store(message.to(tl.pointer_type(tl.float32)) + block, scale)
        tl.store(message + 4 * blocks + block * WIDTH + tl.arange(0, WIDTH), integers.to(tl.uint8))
    if start < residual_count:
        tl.store(residual + start + lanes, x - decoded, mask)


@_kernel
def decode(
    values: tl.tensor,
    messages: tl.tensor,
    count: tl.int64,
    chunk: tl.int64,
    stride: tl.int64,
    terms: tl.int64,  # rows to add for each chunk
    divisor: tl.int64,
    gaps: tl.tensor,  # ascending (begin, end) of the values to zero; the last is beyond all values
    last_gap: tl.int64,
    offset: tl.int64,  # of `values`, as `gaps` counts
    BITS: tl.constexpr,
) -> None:
    row, block, blocks, start, mask = _locate(count, chunk)
    total = _sum_block(messages + row * stride, stride, terms, block, blocks, mask, BITS)
    if divisor > 1:
        total = _divide(total, divisor)
    total = _zero_gaps(total, offset + start, gaps, last_gap)
    tl.store(values + start + tl.arange(0, BLOCK), _narrow(total, values.dtype.element_ty), mask)


@_kernel
def encode_mean(
    residual: tl.tensor,
    received: tl.tensor,
    count: tl.int64,
    chunk: tl.int64,  # equal to `count`
    stride: tl.int64,
    message: tl.tensor,
    size: tl.int64,  # rows of `received`
    share: tl.float32,  # 1 / size
) -> None:
    _, block, blocks, start, mask = _locate(count, chunk)
    index = start + tl.arange(0, BLOCK)
    total = _sum_block(received, stride, size, block, blocks, mask, 1)
    mean = _add(_divide(total, size), tl.load(residual + index, mask), share)
    mean = tl.where(mask, mean, 0.0)
    error = mean - _encode_signs(mean, message, block, blocks)
    tl.store(residual + index, error * size.to(tl.float32), mask)


@_kernel
def swap_delta(count: tl.int64, param: tl.tensor, buffer: tl.tensor) -> None:
    index, mask = _elements(count)
    anchor = tl.load(buffer + index, mask)
    tl.store(buffer + index, _widen(tl.load(param + index, mask)) - anchor, mask)
    tl.store(param + index, _narrow(anchor, param.dtype.element_ty), mask)


@_kernel
def outer_step(
    count: tl.int64,
    param: tl.tensor,  # or None
    buffer: tl.tensor,
    velocity: tl.tensor,  # or None
    lr: tl.float32,
    momentum: tl.float32,
    NESTEROV: tl.constexpr,
) -> None:
    index, mask = _elements(count)
    x = tl.load(buffer + index, mask)
    if velocity is not None:
        v = _add(x, tl.load(velocity + index, mask), momentum)
        tl.store(velocity + index, v, mask)
        x = _add(x, v, momentum) if NESTEROV else v
    x *= lr
    if param is not None:
        moved = _narrow(_widen(tl.load(param + index, mask)) + x, param.dtype.element_ty)
        tl.store(param + index, moved, mask)
        x = _widen(moved)
    tl.store(buffer + index, x, mask)


@_kernel
def add_decayed(
    count: tl.int64, values: tl.tensor, residual: tl.tensor, decay: tl.float32, scale: tl.float32
) -> None:
    index, mask = _elements(count)
    decayed = tl.load(residual + index, mask) * decay
    tl.store(residual + index, decayed, mask)
    x = _add(_widen(tl.load(values + index, mask)), decayed, scale)
    tl.store(values + index, _narrow(x, values.dtype.element_ty), mask)


@_kernel
def add_blocks(
    count: tl.int64,
    none: None,
    values: tl.tensor,
    codes: tl.tensor,
    scales: tl.tensor,
    factor: tl.float32,
) -> None:
    index, mask = _elements(count)
    x = tl.load(values + index, mask) + _load_int8(codes, scales, index, mask) * factor
    tl.store(values + index, x, mask)


@_kernel
def store_blocks(
    count: tl.int64,
    none: None,
    values: tl.tensor,
    codes: tl.tensor,
    scales: tl.tensor,
    factor: tl.float32,
) -> None:
    index, mask = _elements(count)
    _store_int8(codes, scales, index, mask, tl.load(values + index, mask) * factor)


@_kernel
def narrow_outer_step(
    count: tl.int64,
    param: tl.tensor,  # or None
    buffer: tl.tensor,
    codes: tl.tensor,
    scales: tl.tensor,
    gain: tl.float32,
    lr: tl.float32,
    momentum: tl.float32,
    lookahead: tl.float32,
) -> None:
    index, mask = _elements(count)
    delta = tl.load(buffer + index, mask) * gain
    v = _load_int8(codes, scales, index, mask) * momentum + delta
    _store_int8(codes, scales, index, mask, v)
    x = (v * lookahead + delta) * lr
    if param is not None:
        moved = _narrow(_widen(tl.load(param + index, mask)) + x, param.dtype.element_ty)
        tl.store(param + index, moved, mask)
        x = _widen(moved)
    tl.store(buffer + index, x, mask)


@triton.jit
def _load_int8(codes: tl.tensor, scales: tl.tensor, index: tl.tensor, mask: tl.tensor) -> tl.tensor:
    return tl.load(codes + index, mask).to(tl.float32) * tl.load(scales + tl.program_id(0))


@triton.jit
def _store_int8(
    codes: tl.tensor, scales: tl.tensor, index: tl.tensor, mask: tl.tensor, x: tl.tensor
) -> None:
    """See `Int8Blocks.encode`."""
    largest = tl.max(tl.where(mask, x.to(tl.int32, bitcast=True) >> 23 & 255, 0), 0)
    exponent = tl.maximum(largest - 6, MIN_EXPONENT)
    scaled = x * (254 - exponent << 23).to(tl.float32, bitcast=True)
    nearest = (scaled + 12582912.0).to(tl.int32, bitcast=True) - 0x4B400000
    limit = tl.where(tl.abs(scaled) < 2, (tl.abs(scaled) >= 1).to(tl.int32), 127)
    integers = tl.where(largest < 255, tl.maximum(tl.minimum(nearest, limit), -limit), 0)
    tl.store(codes + index, integers.to(tl.int8), mask)
    bits = tl.where(largest < 255, exponent << 23, 0x7FC00000)
    tl.store(scales + tl.program_id(0), bits.to(tl.float32, bitcast=True))


@triton.jit
def _elements(count: tl.tensor) -> Any:
    index = tl.program_id(0).to(tl.int64) * BLOCK + tl.arange(0, BLOCK)
    return index, index < count


@triton.jit
def _add(x: tl.tensor, y: tl.tensor, alpha: tl.tensor) -> tl.tensor:
    """Return x + alpha * y, rounded once, as `torch.add` does on a GPU."""
    return tl.fma(y, tl.full((BLOCK,), alpha, tl.float32), x)


@triton.jit
def _locate(count: tl.tensor, chunk: tl.tensor) -> Any:
    """Return this program's row, its block, the row's blocks, its first value and its mask."""
    program, per_row = tl.program_id(0).to(tl.int64), (chunk + BLOCK - 1) // BLOCK
    row, block = program // per_row, program % per_row
    length = tl.minimum(chunk, count - row * chunk)
    mask = tl.arange(0, BLOCK) < length - block * BLOCK
    return row, block, (length + BLOCK - 1) // BLOCK, row * chunk + block * BLOCK, mask


@triton.jit
def _sum_block(
    messages: tl.tensor,
    stride: tl.tensor,
    terms: tl.tensor,
    block: tl.tensor,
    blocks: tl.tensor,
    mask: tl.tensor,
    BITS: tl.constexpr,
) -> tl.tensor:
    total = _decode_block(messages, block, blocks, mask, BITS)
    term = terms * 0 + 1
    while term < terms:
        total += _decode_block(messages + term * stride, block, blocks, mask, BITS)
        term += 1
    return total


@triton.jit
def _decode_block(
    message: tl.tensor, block: tl.tensor, blocks: tl.tensor, mask: tl.tensor, BITS: tl.constexpr
) -> tl.tensor:
    lanes = tl.arange(0, BLOCK)
    if BITS == 16:
        x = _widen(tl.load(message + block * BLOCK + lanes, mask))
    elif BITS == 1:
        signs = tl.load(message + block * GROUP + lanes % GROUP).to(tl.int32)
        scale = tl.load((message + GROUP * blocks).to(tl.pointer_type(tl.uint16)) + block)
        nonzero = tl.load(message + (GROUP + 2) * blocks + block).to(tl.int32)
        x = _scaled_signs(signs >> (lanes // GROUP), scale.to(tl.int32), nonzero)
    else:
        WIDTH: tl.constexpr = BLOCK * BITS // 8
        packed = tl.load(message + 4 * blocks + block * WIDTH + lanes % WIDTH)
        integers = packed.to(tl.int8, bitcast=True).to(tl.int32)
        if BITS < 8:
            digits = (integers >> (lanes // WIDTH * BITS)) & (2**BITS - 1)
            integers = digits - (8 if BITS == 4 else 1)
        x = _to_values(integers, tl.load(message.to(tl.pointer_type(tl.float32)) + block), BITS)
    return x


@triton.jit
def _to_values(integers: tl.tensor, scale: tl.tensor, BITS: tl.constexpr) -> tl.tensor:
    if scale < 0:
        bits = _log_level(tl.abs(integers), scale, BITS).to(tl.int32, bitcast=True)
        x = (bits | (integers >> 31 << 31)).to(tl.float32, bitcast=True)
    else:
        x = integers.to(tl.float32) * scale
    return x


@triton.jit
def _log_scale(x: tl.tensor, BITS: tl.constexpr) -> tl.tensor:
    """Return the scale of `LogLevels.choose`, or 0 if the block is to have even levels."""
    magnitudes = x.to(tl.int32, bitcast=True) & 0x7FFFFFFF
    top = (tl.max(magnitudes) - 1 >> 16) + 1
    depths = top - (magnitudes >> 16)
    depths = tl.where(depths > MAX_DEPTH, 0, depths)
    lost = tl.sum((depths > LOST_DEPTH).to(tl.int32))
    is_small = depths > SMALL_DEPTH
    total = tl.sum(tl.where(is_small, depths - SMALL_DEPTH, 0))
    count = tl.maximum(tl.sum(is_small.to(tl.int32)), 1)
    lowest = SMALL_DEPTH + total // count + (MARGIN_8 if BITS == 8 else MARGIN_4)
    HIGHEST: tl.constexpr = 2 ** (BITS - 1) - 1
    step = lowest // (2 * (HIGHEST - 1) - HIGHEST // 3)
    is_uneven = (total >= MIN_EXCESS) | (lost >= MIN_LOST)
    is_used = is_uneven & (top >= MIN_TOP) & (top <= MAX_TOP)
    return tl.where(is_used, (top | 0x8000) << 16 | step, 0).to(tl.float32, bitcast=True)


@triton.jit
def _round_to_log_levels(
    x: tl.tensor, scale: tl.tensor, noise: tl.tensor, BITS: tl.constexpr
) -> tl.tensor:
    """See `LogLevels.encode`."""
    word = scale.to(tl.int32, bitcast=True)
    depths = (word >> 16 & 0x7FFF) - (x.to(tl.int32, bitcast=True) >> 16 & 0x7FFF)
    steps = tl.maximum(depths - 1, 0) // (word & 0xFFFF)
    HIGHEST: tl.constexpr = 2 ** (BITS - 1) - 1
    levels_down = tl.minimum(steps, (steps + HIGHEST // 3) >> 1)
    below = tl.maximum(HIGHEST - 1 - levels_down, 0)
    low = _log_level(below, scale, BITS)
    distance = (_log_level(below + 1, scale, BITS) - low) * (0.5 - noise)
    integers = below + (tl.abs(x) - low > distance).to(tl.int32)
    return tl.where(x < 0, -integers, integers)


@triton.jit
def _log_level(integers: tl.tensor, scale: tl.tensor, BITS: tl.constexpr) -> tl.tensor:
    """Return the magnitudes of `integers`, none of which is negative."""
    word = scale.to(tl.int32, bitcast=True)
    HIGHEST: tl.constexpr = 2 ** (BITS - 1) - 1
    levels_down = HIGHEST - integers
    steps = levels_down + tl.maximum(levels_down - HIGHEST // 3, 0)
    bits = (word >> 16 & 0x7FFF) - steps * (word & 0xFFFF)
    return tl.where(integers != 0, bits << 16, 0).to(tl.float32, bitcast=True)


@triton.jit
def _encode_signs(x: tl.tensor, message: tl.tensor, block: tl.tensor, blocks: tl.tensor) -> Any:
    """Store one block of `Int1`, and return its decoded values."""
    groups = tl.arange(0, GROUPS)
    negative = (x < 0).to(tl.int32)
    signs = tl.sum(tl.reshape(negative, (GROUPS, GROUP)) << groups[:, None], 0)
    used = tl.max(tl.reshape((x != 0).to(tl.int32), (GROUPS, GROUP)), 1)
    nonzero = tl.sum(used << groups)
    mean = _divide(_pairwise_sum(tl.abs(x)), tl.maximum(tl.sum(used), 1) * GROUP)
    scale = (mean * GAIN).to(tl.int32, bitcast=True) >> 16
    tl.store(message + block * GROUP + tl.arange(0, GROUP), signs.to(tl.uint8))
    tl.store((message + GROUP * blocks).to(tl.pointer_type(tl.uint16)) + block, scale.to(tl.uint16))
    tl.store(message + (GROUP + 2) * blocks + block, nonzero.to(tl.uint8))
    return _scaled_signs(negative, scale, nonzero)


@triton.jit
def _scaled_signs(negative: tl.tensor, scale: tl.tensor, nonzero: tl.tensor) -> tl.tensor:
    """All are int32: the lowest bit of `negative` counts, and `scale` has a bfloat16's bits."""
    used = (nonzero >> (tl.arange(0, BLOCK) // GROUP)) & 1
    return (((scale << 16) ^ (negative << 31)) * used).to(tl.float32, bitcast=True)


@triton.jit
def _zero_gaps(x: tl.tensor, start: tl.tensor, gaps: tl.tensor, last: tl.tensor) -> tl.tensor:
    gap = last * 0
    while gap < last:  # binary search for the first gap that ends after `start`
        middle = (gap + last) // 2
        is_before = tl.load(gaps + 2 * middle + 1) <= start
        gap = tl.where(is_before, middle + 1, gap)
        last = tl.where(is_before, last, middle)
    index = start + tl.arange(0, BLOCK)
    begin = tl.load(gaps + 2 * gap)
    while begin < start + BLOCK:
        x = tl.where((begin <= index) & (index < tl.load(gaps + 2 * gap + 1)), 0.0, x)
        gap += 1
        begin = tl.load(gaps + 2 * gap)
    return x


@triton.jit
def _scale(x: tl.tensor, LEVELS: tl.constexpr, RULE: tl.constexpr) -> tl.tensor:
    # Magnitudes are compared as integers, where NaN is the largest. A float maximum drops it.
    magnitudes = x.to(tl.int32, bitcast=True) & 0x7FFFFFFF
    if RULE == AVERAGE:
        nonzero = tl.maximum(tl.sum((magnitudes != 0).to(tl.int32)), 1)
        scale = _divide(_pairwise_sum(tl.abs(x)), nonzero)
    elif RULE == ONE:
        scale = tl.where(tl.max(magnitudes) < 0x7F800000, 1.0, float("nan"))
    else:
        tiny = tl.full((), 2.0**-126, tl.float32)
        largest = tl.max(magnitudes).to(tl.float32, bitcast=True)
        largest = tl.where(largest < tiny, tiny, largest)
        if RULE == LENGTH:
            ratios = _divide(x, largest)
            largest *= tl.sqrt_rn(_pairwise_sum(ratios * ratios))
        scale = _divide(largest, tl.full((), LEVELS, tl.float32))
        scale = tl.where(scale < tiny, tiny, scale)
    return scale


@triton.jit
def _pairwise_sum(x: tl.tensor) -> tl.tensor:
    for halvings in tl.static_range(1, 8):
        x = tl.sum(tl.reshape(x, (2, BLOCK >> halvings)), 0)
    return tl.sum(x)


@triton.jit
def _noise(seed: tl.tensor, key: tl.tensor, stream: tl.tensor, block: tl.tensor) -> tl.tensor:
    """Return one block of `quantizers._noise` for the seed `seed ^ hash_word(key, stream)`."""
    lanes = tl.arange(0, BLOCK)
    hashed = (key ^ stream).to(tl.uint32) * 0x9E3779B1
    words = (block * (BLOCK // 2) + lanes % (BLOCK // 2)).to(tl.uint32)
    words += seed.to(tl.uint32) ^ hashed ^ (hashed >> 15)
    words = (words ^ (words >> 16)) * 0x7FEB352D
    words = (words ^ (words >> 15)) * 0x846CA68B
    words ^= words >> 16
    halves = tl.where(lanes < BLOCK // 2, words & 0xFFFF, words >> 16)
    return halves.to(tl.float32) * 2.0**-16 - (0.5 - 2.0**-17)


@triton.jit
def _divide(x: tl.tensor, y: tl.tensor) -> tl.tensor:
    """Round correctly: in float32, `/` is approximate and Triton 3.4's `div_rn` drops denormals."""
    return (x.to(tl.float64) / y.to(tl.float64)).to(tl.float32)


@triton.jit
def _widen(x: tl.tensor) -> tl.tensor:
    if x.dtype == tl.bfloat16:
        x = (x.to(tl.uint16, bitcast=True).to(tl.uint32) << 16).to(tl.float32, bitcast=True)
    return x.to(tl.float32)


@triton.jit
def _narrow(x: tl.tensor, DTYPE: tl.constexpr) -> tl.tensor:
    """Round to even. bfloat16 is converted as integers, because Triton's interpreter truncates."""
    if DTYPE.is_bf16():
        bits = x.to(tl.uint32, bitcast=True)
        bits = tl.where(x == x, (bits + 0x7FFF + ((bits >> 16) & 1)) >> 16, 0x7FC0)
        x = bits.to(tl.uint16).to(tl.bfloat16, bitcast=True)
    return x.to(DTYPE)
