/* Sweeps: the elementwise parts of a round of local steps, each in one pass over memory.
 *
 * Contract: the bits of the torch function of the same name (payloads of NaN excepted), where
 * torch's `add(alpha=)` is a fused multiply-add. See compressors/sweeps.py, which checks that.
 * All arrays have `count` numbers and do not overlap. They are float32, but the first is bfloat16
 * if `bf16` is not zero. `codes` and `scales` are those of compressors/int8_blocks.py. A sweep uses
 * one thread.
 */
#include "codes.h"

#include <math.h>

#define UNUSED __attribute__((unused)) /* all sweeps begin with the same parameters */

INLINE float load(const void *array, int64_t i, int64_t bf16)
{
    return bf16 ? float_of_bf16(((const uint16_t *)array)[i]) : ((const float *)array)[i];
}

/* Returns the number that the array then holds. */
INLINE float store(void *array, int64_t i, int64_t bf16, float value)
{
    if (bf16) return float_of_bf16(((uint16_t *)array)[i] = bf16_of(value));
    return ((float *)array)[i] = value;
}

INLINE void mt_swap_delta_any(int64_t count, int64_t bf16, void *restrict param,
                              float *restrict buffer)
{
    for (int64_t i = 0; i < count; i++) {
        const float anchor = buffer[i];
        buffer[i] = load(param, i, bf16) - anchor;
        store(param, i, bf16, anchor);
    }
}
PUBLIC(mt_swap_delta, (int64_t count, int64_t bf16, void *param, float *buffer),
       (count, bf16, param, buffer))

INLINE void outer_step(int64_t count, int64_t bf16, void *restrict param, float *restrict buffer,
                       float *restrict velocity, float lr, float momentum, int64_t nesterov)
{
    for (int64_t i = 0; i < count; i++) {
        float step = buffer[i];
        if (velocity) {
            const float v = velocity[i] = fmaf(momentum, velocity[i], step);
            step = nesterov ? fmaf(momentum, v, step) : v;
        }
        step *= lr;
        buffer[i] = param ? store(param, i, bf16, load(param, i, bf16) + step) : step;
    }
}

/* `param` and `velocity` may be NULL. gcc vectorizes a loop with at most three invariant
 * conditions, so the calls settle those about `param`. */
INLINE void mt_outer_step_any(int64_t count, int64_t bf16, void *param, float *buffer,
                              float *velocity, float lr, float momentum, int64_t nesterov)
{
    if (!param) outer_step(count, 0, NULL, buffer, velocity, lr, momentum, nesterov);
    else if (bf16) outer_step(count, 1, param, buffer, velocity, lr, momentum, nesterov);
    else outer_step(count, 0, param, buffer, velocity, lr, momentum, nesterov);
}
PUBLIC(mt_outer_step,
       (int64_t count, int64_t bf16, void *param, float *buffer, float *velocity, float lr,
        float momentum, int64_t nesterov),
       (count, bf16, param, buffer, velocity, lr, momentum, nesterov))

INLINE void mt_add_decayed_any(int64_t count, int64_t bf16, void *restrict values,
                               float *restrict residual, float decay, float scale)
{
    for (int64_t i = 0; i < count; i++) {
        residual[i] *= decay;
        store(values, i, bf16, fmaf(scale, residual[i], load(values, i, bf16)));
    }
}
PUBLIC(mt_add_decayed,
       (int64_t count, int64_t bf16, void *values, float *residual, float decay, float scale),
       (count, bf16, values, residual, decay, scale))

enum { BLOCK = 256, MIN_EXPONENT = 27, NOT_FINITE = 255 };

/* `Int8Blocks.encode` for one block of `length` numbers. Returns its scale. */
INLINE float encode_block(int64_t length, const float *restrict x, int8_t *restrict codes)
{
    uint32_t largest = 0;
    for (int64_t i = 0; i < length; i++)
        largest = magnitude(x[i]) > largest ? magnitude(x[i]) : largest;
    if (largest >> 23 == NOT_FINITE) {
        memset(codes, 0, (size_t)length);
        return NAN;
    }
    const uint32_t exponent = largest >> 23 > MIN_EXPONENT + 6 ? (largest >> 23) - 6 : MIN_EXPONENT;
    const float inverse = float_of((254 - exponent) << 23);
    for (int64_t i = 0; i < length; i++) {
        const float scaled = x[i] * inverse;
        /* Adding 1.5 * 2^23 rounds to even, and leaves the integer in the low bits. */
        const int32_t nearest = (int32_t)bits_of(scaled + 0x1.8p23f) - 0x4b400000;
        const int32_t limit = magnitude(scaled) < bits_of(2.0f) ? magnitude(scaled) >= bits_of(1.0f)
                                                                : 127;
        const int32_t at_most = nearest < limit ? nearest : limit;
        codes[i] = (int8_t)(at_most > -limit ? at_most : -limit);
    }
    return float_of(exponent << 23);
}

INLINE void mt_add_blocks_any(int64_t count, UNUSED int64_t bf16, UNUSED void *none,
                              float *restrict values, const int8_t *restrict codes,
                              const float *restrict scales, float factor)
{
    for (int64_t start = 0; start < count; start += BLOCK) {
        const int64_t end = least(start + BLOCK, count);
        const float scale = scales[start / BLOCK];
        for (int64_t i = start; i < end; i++) values[i] += (float)codes[i] * scale * factor;
    }
}
PUBLIC(mt_add_blocks,
       (int64_t count, int64_t bf16, void *none, float *values, const int8_t *codes,
        const float *scales, float factor),
       (count, bf16, none, values, codes, scales, factor))

INLINE void mt_store_blocks_any(int64_t count, UNUSED int64_t bf16, UNUSED void *none,
                                const float *restrict values, int8_t *restrict codes,
                                float *restrict scales, float factor)
{
    float x[BLOCK];
    for (int64_t start = 0; start < count; start += BLOCK) {
        const int64_t length = least(BLOCK, count - start);
        for (int64_t i = 0; i < length; i++) x[i] = values[start + i] * factor;
        scales[start / BLOCK] = encode_block(length, x, codes + start);
    }
}
PUBLIC(mt_store_blocks,
       (int64_t count, int64_t bf16, void *none, const float *values, int8_t *codes, float *scales,
        float factor),
       (count, bf16, none, values, codes, scales, factor))

INLINE void narrow_outer_step(int64_t count, int64_t bf16, void *restrict param,
                              float *restrict buffer, int8_t *restrict codes,
                              float *restrict scales, float gain, float lr, float momentum,
                              float lookahead)
{
    float velocity[BLOCK];
    for (int64_t start = 0; start < count; start += BLOCK) {
        const int64_t end = least(start + BLOCK, count);
        const float scale = scales[start / BLOCK];
        for (int64_t i = start; i < end; i++) {
            const float delta = buffer[i] * gain;
            const float v = velocity[i - start] = (float)codes[i] * scale * momentum + delta;
            const float step = (v * lookahead + delta) * lr;
            buffer[i] = param ? store(param, i, bf16, load(param, i, bf16) + step) : step;
        }
        scales[start / BLOCK] = encode_block(end - start, velocity, codes + start);
    }
}

/* `param` may be NULL. */
INLINE void mt_narrow_outer_step_any(int64_t count, int64_t bf16, void *param, float *buffer,
                                     int8_t *codes, float *scales, float gain, float lr,
                                     float momentum, float lookahead)
{
    if (!param)
        narrow_outer_step(count, 0, NULL, buffer, codes, scales, gain, lr, momentum, lookahead);
    else if (bf16)
        narrow_outer_step(count, 1, param, buffer, codes, scales, gain, lr, momentum, lookahead);
    else narrow_outer_step(count, 0, param, buffer, codes, scales, gain, lr, momentum, lookahead);
}
PUBLIC(mt_narrow_outer_step,
       (int64_t count, int64_t bf16, void *param, float *buffer, int8_t *codes, float *scales,
        float gain, float lr, float momentum, float lookahead),
       (count, bf16, param, buffer, codes, scales, gain, lr, momentum, lookahead))
