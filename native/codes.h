/* Codes: numbers as the narrow messages of mpitrain/compressors, and sums of such messages.
 *
 * Contract: the same bits as the torch code that stands beside each call in Python (payloads of NaN
 * excepted, and the integers of a block that is not finite), on every processor: no fused
 * multiply-add but an explicit `fmaf`, sums in one order. One pass over memory: what is worked on
 * twice stays in the first-level cache. Memory is aligned to its type; nothing overlaps. It knows
 * nothing of ranks.
 *
 * Sums, packing and decoding take `rows` messages, each `stride` bytes behind the one before, of
 * `count` numbers each. What is packed or decoded, and its residual, is `rows` times `count`
 * numbers without gaps. `seeds` has one number a row, or is NULL where nothing is drawn.
 *
 *     casts.c     bfloat16, powers of two        blocks.c    integers with a scale, signs, votes
 *     select.c    the largest with their places
 *     sparse.c    the same with low-bit values and compact indices
 */
#ifndef MT_CODES_H
#define MT_CODES_H

#include "halves.h"

#include <stddef.h>

#define INLINE MT_INLINE

/* Defines `name` as `name`_any, compiled twice: for any processor, and for AVX2 with FMA. */
#if defined(__x86_64__)
#define PUBLIC(name, parameters, arguments)                                                        \
    __attribute__((target("avx2,fma")))                                                            \
    static void name##_avx2 parameters { name##_any arguments; }                                   \
    void name parameters                                                                           \
    {                                                                                              \
        if (__builtin_cpu_supports("avx2") && __builtin_cpu_supports("fma"))                       \
            name##_avx2 arguments;                                                                 \
        else name##_any arguments;                                                                 \
    }
#else
#define PUBLIC(name, parameters, arguments)                                                        \
    void name parameters { name##_any arguments; }
#endif
#define SUM (const uint8_t *messages, int64_t rows, int64_t stride, int64_t count, float *total)

/* Defines `name`, which decodes each message as the `sum` of it alone. */
#define DECODES(name, sum)                                                                         \
    INLINE void name##_any SUM                                                                     \
    {                                                                                              \
        for (int64_t row = 0; row < rows; row++)                                                   \
            sum##_any(messages + row * stride, 1, 0, count, total + row * count);                  \
    }                                                                                              \
    PUBLIC(name, SUM, (messages, rows, stride, count, total))

INLINE int64_t least(int64_t a, int64_t b) { return a < b ? a : b; }

INLINE uint32_t magnitude(float value) { return bits_of(value) & 0x7fffffff; }

/* Returns 32 bits without pattern for each number: a random stream that any place can be read of.
 * Source: Wellons, Prospecting for hash functions (2018), `lowbias32`. */
INLINE uint32_t drawn(uint32_t number)
{
    number = (number ^ number >> 16) * 0x7feb352du;
    number = (number ^ number >> 15) * 0x846ca68bu;
    return number ^ number >> 16;
}

#endif
