/* Sweeps: the elementwise parts of a round of local steps, each in one pass over memory.
 *
 * Contract: the bits of the torch function of the same name (payloads of NaN excepted), where
 * torch's `add(alpha=)` is a fused multiply-add. See compressors/sweeps.py, which checks that.
 * All arrays have `count` numbers and do not overlap. They are float32, but the first is bfloat16
 * if `bf16` is not zero. A sweep uses one thread.
 */
#include "codes.h"

#include <math.h>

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
