/* Casts: one narrow number for each. See codes.h for the contract. */
#include "codes.h"

enum {
    PIECE = 2048,  /* numbers of a sum that stay in cache */
    LOWEST = 37,   /* exponent, as a float has it, below that of the smallest power of two */
    WRONG = 127    /* stands for what is too large, infinite, or no number */
};

/* Defines name_any, a sum of numbers that are each `decoded(type)`. */
#define SUMS(name, type, decoded)                                                                  \
    INLINE void name##_any SUM                                                                     \
    {                                                                                              \
        for (int64_t start = 0; start < count; start += PIECE) {                                   \
            int64_t length = least(PIECE, count - start);                                          \
            float *restrict into = total + start;                                                  \
            for (int64_t row = 0; row < rows; row++) {                                             \
                const type *restrict from = (const type *)(messages + row * stride) + start;       \
                if (row == 0)                                                                      \
                    for (int64_t i = 0; i < length; i++) into[i] = decoded(from[i]);               \
                else                                                                               \
                    for (int64_t i = 0; i < length; i++) into[i] += decoded(from[i]);              \
            }                                                                                      \
        }                                                                                          \
    }                                                                                              \
    PUBLIC(name, SUM, (messages, rows, stride, count, total))

/* ---- bfloat16 -------------------------------------------------------------------------------- */

INLINE void pack_bf16(const float *restrict values, int64_t count, uint16_t *restrict message)
{
    for (int64_t i = 0; i < count; i++) message[i] = bf16_of(values[i]);
}

INLINE void mt_pack_bf16_any(uint8_t *messages, int64_t rows, int64_t stride, int64_t count,
                             const float *values)
{
    for (int64_t row = 0; row < rows; row++)
        pack_bf16(values + row * count, count, (uint16_t *)(messages + row * stride));
}
PUBLIC(mt_pack_bf16,
       (uint8_t *messages, int64_t rows, int64_t stride, int64_t count, const float *values),
       (messages, rows, stride, count, values))
SUMS(mt_sum_bf16, uint16_t, float_of_bf16)
DECODES(mt_decode_bf16, mt_sum_bf16)

/* ---- float16 --------------------------------------------------------------------------------- */

/* Packing is left to torch, which has the processor's own instruction for it. */
SUMS(mt_sum_f16, uint16_t, widen_one)
DECODES(mt_decode_f16, mt_sum_f16)

/* ---- powers of two: a sign, and 7 bits of exponent ------------------------------------------- */

/* Rounds up or down, so that the mean of many roundings is the number: what is drawn is added to
 * the mantissa, and may carry into the exponent. */
INLINE void pack_power(const float *restrict values, int64_t count, uint32_t seed,
                       uint8_t *restrict message)
{
    for (int64_t i = 0; i < count; i++) {
        uint32_t sign = bits_of(values[i]) >> 31 << 7;
        uint32_t up = magnitude(values[i]) + (drawn(seed + (uint32_t)i) & 0x7fffff);
        int32_t power = (int32_t)(up >> 23) - LOWEST;
        power = power < 0 ? 0 : power > WRONG ? WRONG : power;
        message[i] = (uint8_t)(sign | (uint32_t)power);
    }
}

INLINE void mt_pack_power_any(uint8_t *messages, int64_t rows, int64_t stride, int64_t count,
                              const float *values, const int64_t *seeds)
{
    for (int64_t row = 0; row < rows; row++)
        pack_power(values + row * count, count, (uint32_t)seeds[row], messages + row * stride);
}
PUBLIC(mt_pack_power,
       (uint8_t *messages, int64_t rows, int64_t stride, int64_t count, const float *values,
        const int64_t *seeds),
       (messages, rows, stride, count, values, seeds))

INLINE float power_of(uint8_t code)
{
    uint32_t power = code & 127u, bits = (power + LOWEST) << 23;
    bits = power == 0 ? 0 : power == WRONG ? 0x7fc00000 : bits;
    return float_of(bits | (uint32_t)(code & 128) << 24);
}
SUMS(mt_sum_power, uint8_t, power_of)
DECODES(mt_decode_power, mt_sum_power)
