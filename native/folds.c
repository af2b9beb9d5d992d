/* The fold kernels, compiled once for each kind of processor (see build.py and choose.c).
 *
 * MT_VARIANT names the build: the table it defines is mt_folds_<variant>. Every kernel works in
 * blocks that stay in the first-level cache, so that several sources cost one pass over the target.
 */
#include "folds.h"
#include "halves.h"

#include <stddef.h>
#include <string.h>
#if defined(__F16C__) || defined(__AVX512F__)
#include <immintrin.h>
#elif defined(__aarch64__)
#include <arm_neon.h>
#endif

#define BLOCK 2048 /* elements */
#define AHEAD 2048 /* bytes: the hardware does not prefetch far enough from another core's cache */

#if defined(__AVX512F__)
#define VECTOR 64 /* bytes */
#elif defined(__AVX2__)
#define VECTOR 32
#elif !defined(VECTOR) /* tests emulate the wider builds with it */
#define VECTOR 16
#endif

#define JOIN_(a, b) a##b
#define JOIN(a, b) JOIN_(a, b)
#define TEXT_(a) #a
#define TEXT(a) TEXT_(a)

/* Buffers come as addresses from Python: of any alignment, and of any declared type. */
#define LOOSE __attribute__((aligned(1), may_alias))
typedef double LOOSE f64;
typedef float LOOSE f32;
typedef int64_t LOOSE i64;
typedef int32_t LOOSE i32;
typedef int16_t LOOSE i16;
typedef int8_t LOOSE i8;
typedef uint64_t LOOSE u64;
typedef uint32_t LOOSE u32;
typedef uint16_t LOOSE u16;
typedef uint8_t LOOSE u8;

static int64_t least(int64_t a, int64_t b) { return a < b ? a : b; }

/* max: NaN if either is; +0 where both are zero and one is +0. min: likewise, -0. So they commute:
 * of equal floats only zeros differ in their bits, and there the sign is the "and", or the "or". */
#define LARGEST(type, word, name)                                                                  \
    static inline type name(type a, type b)                                                        \
    {                                                                                              \
        word x, y;                                                                                 \
        memcpy(&x, &a, sizeof x);                                                                  \
        memcpy(&y, &b, sizeof y);                                                                  \
        word z = a == b ? (x & y) : (a > b || a != a) ? x : y;                                     \
        memcpy(&a, &z, sizeof a);                                                                  \
        return a;                                                                                  \
    }
#define SMALLEST(type, word, name)                                                                 \
    static inline type name(type a, type b)                                                        \
    {                                                                                              \
        word x, y;                                                                                 \
        memcpy(&x, &a, sizeof x);                                                                  \
        memcpy(&y, &b, sizeof y);                                                                  \
        word z = a == b ? (x | y) : (a < b || a != a) ? x : y;                                     \
        memcpy(&a, &z, sizeof a);                                                                  \
        return a;                                                                                  \
    }
LARGEST(float, uint32_t, largest_f32)
SMALLEST(float, uint32_t, smallest_f32)
LARGEST(double, uint64_t, largest_f64)
SMALLEST(double, uint64_t, smallest_f64)

/* ---- kernels of the types that fold as they are ---------------------------------------------- */

/* One kernel: `type` elements, `per` of them to one of the dtype; `expression` of a and b. */
#define KERNEL(name, type, per, expression, divide)                                                \
    static void name(void *target, const void *const *sources, int64_t n, int64_t count,           \
                     double divisor)                                                               \
    {                                                                                              \
        (void)divisor;                                                                             \
        count *= (per);                                                                            \
        for (int64_t start = 0; start < count; start += BLOCK) {                                   \
            int64_t length = least(BLOCK, count - start);                                          \
            type *restrict into = (type *)target + start;                                          \
            for (int64_t k = 0; k < n; k++) {                                                      \
                const type *restrict from = (const type *)sources[k] + start;                      \
                for (int64_t i = 0; i < length; i++) {                                             \
                    type a = into[i], b = from[i];                                                 \
                    into[i] = (type)(expression);                                                  \
                }                                                                                  \
            }                                                                                      \
            divide;                                                                                \
        }                                                                                          \
    }
#define NOTHING (void)0
/* The reciprocal of a power of two is exact, so the faster product has the same bits. */
#define DIVIDE(plain)                                                                              \
    if (((int64_t)divisor & ((int64_t)divisor - 1)) == 0)                                          \
        for (int64_t i = 0; i < length; i++) into[i] = into[i] * (plain)(1 / divisor);             \
    else                                                                                           \
        for (int64_t i = 0; i < length; i++) into[i] = into[i] / (plain)divisor

KERNEL(sum_f64, f64, 1, a + b, NOTHING)
KERNEL(sum_f32, f32, 1, a + b, NOTHING)
KERNEL(mean_f64, f64, 1, a + b, DIVIDE(double))
KERNEL(mean_f32, f32, 1, a + b, DIVIDE(float))
KERNEL(prod_f64, f64, 1, a * b, NOTHING)
KERNEL(prod_f32, f32, 1, a * b, NOTHING)
KERNEL(max_f64, f64, 1, largest_f64(a, b), NOTHING)
KERNEL(max_f32, f32, 1, largest_f32(a, b), NOTHING)
KERNEL(min_f64, f64, 1, smallest_f64(a, b), NOTHING)
KERNEL(min_f32, f32, 1, smallest_f32(a, b), NOTHING)
KERNEL(sum_c64, f32, 2, a + b, NOTHING)
KERNEL(sum_c128, f64, 2, a + b, NOTHING)
KERNEL(mean_c64, f32, 2, a + b, DIVIDE(float))
KERNEL(mean_c128, f64, 2, a + b, DIVIDE(double))

/* Integers wrap: sums and products are made unsigned, and wide enough not to be promoted to int. */
KERNEL(sum_64, u64, 1, a + b, NOTHING)
KERNEL(sum_32, u32, 1, a + b, NOTHING)
KERNEL(sum_16, u16, 1, (u32)a + b, NOTHING)
KERNEL(sum_8, u8, 1, (u32)a + b, NOTHING)
KERNEL(prod_64, u64, 1, a *b, NOTHING)
KERNEL(prod_32, u32, 1, a *b, NOTHING)
KERNEL(prod_16, u16, 1, (u32)a *b, NOTHING)
KERNEL(prod_8, u8, 1, (u32)a *b, NOTHING)
KERNEL(max_i64, i64, 1, a > b ? a : b, NOTHING)
KERNEL(max_i32, i32, 1, a > b ? a : b, NOTHING)
KERNEL(max_i16, i16, 1, a > b ? a : b, NOTHING)
KERNEL(max_i8, i8, 1, a > b ? a : b, NOTHING)
KERNEL(max_u8, u8, 1, a > b ? a : b, NOTHING)
KERNEL(min_i64, i64, 1, a < b ? a : b, NOTHING)
KERNEL(min_i32, i32, 1, a < b ? a : b, NOTHING)
KERNEL(min_i16, i16, 1, a < b ? a : b, NOTHING)
KERNEL(min_i8, i8, 1, a < b ? a : b, NOTHING)
KERNEL(min_u8, u8, 1, a < b ? a : b, NOTHING)
KERNEL(or_bool, u8, 1, (a | b) != 0, NOTHING)
KERNEL(and_bool, u8, 1, (a != 0) & (b != 0), NOTHING)

/* The products have loops of their own: within one loop gcc 12 makes AVX-512 multiply-adds of them,
 * -ffp-contract=off or not. */
#define COMPLEX_PRODUCT(name, type, plain)                                                         \
    static void name(void *target, const void *const *sources, int64_t n, int64_t count,           \
                     double divisor)                                                               \
    {                                                                                              \
        plain straight[BLOCK / 2], crossed[BLOCK / 2];                                             \
        (void)divisor;                                                                             \
        count *= 2;                                                                                \
        for (int64_t start = 0; start < count; start += BLOCK / 2) {                               \
            int64_t length = least(BLOCK / 2, count - start);                                      \
            type *restrict into = (type *)target + start;                                          \
            for (int64_t k = 0; k < n; k++) {                                                      \
                const type *restrict from = (const type *)sources[k] + start;                      \
                for (int64_t i = 0; i < length; i++) straight[i] = into[i] * from[i];              \
                for (int64_t i = 0; i < length; i++) crossed[i] = into[i] * from[i ^ 1];           \
                for (int64_t i = 0; i < length; i += 2) {                                          \
                    into[i] = straight[i] - straight[i + 1];                                       \
                    into[i + 1] = crossed[i] + crossed[i + 1];                                     \
                }                                                                                  \
            }                                                                                      \
        }                                                                                          \
    }
COMPLEX_PRODUCT(prod_c64, f32, float)
COMPLEX_PRODUCT(prod_c128, f64, double)

/* ---- 16-bit floats: folded in float32, rounded once ------------------------------------------ */

static void widen_bf16(float *restrict wide, const u16 *restrict half, int64_t n)
{
    for (int64_t i = 0; i < n; i++) wide[i] = float_of((uint32_t)half[i] << 16);
}

/* Round to nearest even; a NaN stays one though its low bits are lost. */
static void narrow_bf16(u16 *restrict half, const float *restrict wide, int64_t n)
{
    for (int64_t i = 0; i < n; i++) {
        uint32_t bits = bits_of(wide[i]);
        uint32_t rounded = (bits + 0x7fff + ((bits >> 16) & 1)) >> 16;
        half[i] = (uint16_t)((bits & 0x7fffffff) > 0x7f800000 ? (bits >> 16) | 0x40 : rounded);
    }
}

static void widen_f16(float *restrict wide, const u16 *restrict half, int64_t n)
{
    int64_t i = 0;
#if defined(__AVX512F__)
    for (; i + 16 <= n; i += 16)
        _mm512_storeu_ps(wide + i, _mm512_cvtph_ps(_mm256_loadu_si256((const void *)(half + i))));
#elif defined(__F16C__)
    for (; i + 8 <= n; i += 8)
        _mm256_storeu_ps(wide + i, _mm256_cvtph_ps(_mm_loadu_si128((const void *)(half + i))));
#elif defined(__aarch64__)
    for (; i + 4 <= n; i += 4)
        vst1q_f32(wide + i, vcvt_f32_f16(vreinterpret_f16_u16(vld1_u16((const void *)(half + i)))));
#endif
    for (; i < n; i++) wide[i] = widen_one(half[i]);
}

static void narrow_f16(u16 *restrict half, const float *restrict wide, int64_t n)
{
    int64_t i = 0;
#if defined(__AVX512F__)
    for (; i + 16 <= n; i += 16)
        _mm256_storeu_si256((void *)(half + i), _mm512_cvtps_ph(_mm512_loadu_ps(wide + i), 0));
#elif defined(__F16C__)
    for (; i + 8 <= n; i += 8)
        _mm_storeu_si128((void *)(half + i), _mm256_cvtps_ph(_mm256_loadu_ps(wide + i), 0));
#elif defined(__aarch64__)
    for (; i + 4 <= n; i += 4)
        vst1_u16((void *)(half + i), vreinterpret_u16_f16(vcvt_f16_f32(vld1q_f32(wide + i))));
#endif
    for (; i < n; i++) half[i] = narrow_one(wide[i]);
}

#define HALF_KERNEL(name, widen, narrow, expression)                                               \
    static void name(void *target, const void *const *sources, int64_t n, int64_t count,           \
                     double divisor)                                                               \
    {                                                                                              \
        float total[BLOCK], other[BLOCK];                                                          \
        (void)divisor;                                                                             \
        for (int64_t start = 0; start < count; start += BLOCK) {                                   \
            int64_t length = least(BLOCK, count - start);                                          \
            widen(total, (u16 *)target + start, length);                                           \
            for (int64_t k = 0; k < n; k++) {                                                      \
                widen(other, (const u16 *)sources[k] + start, length);                             \
                for (int64_t i = 0; i < length; i++) {                                             \
                    float a = total[i], b = other[i];                                              \
                    total[i] = expression;                                                         \
                }                                                                                  \
            }                                                                                      \
            narrow((u16 *)target + start, total, length);                                          \
        }                                                                                          \
    }
#define HALF_SCALER(name, widen, narrow)                                                           \
    static void name(void *target, int64_t count, double divisor)                                  \
    {                                                                                              \
        float wide[BLOCK], factor = 1.0f / (float)divisor;                                         \
        for (int64_t start = 0; start < count; start += BLOCK) {                                   \
            int64_t length = least(BLOCK, count - start);                                          \
            widen(wide, (u16 *)target + start, length);                                            \
            for (int64_t i = 0; i < length; i++) wide[i] *= factor;                                \
            narrow((u16 *)target + start, wide, length);                                           \
        }                                                                                          \
    }
HALF_KERNEL(sum_f16, widen_f16, narrow_f16, a + b)
HALF_KERNEL(prod_f16, widen_f16, narrow_f16, a *b)
HALF_KERNEL(max_f16, widen_f16, narrow_f16, largest_f32(a, b))
HALF_KERNEL(min_f16, widen_f16, narrow_f16, smallest_f32(a, b))
HALF_SCALER(scale_f16, widen_f16, narrow_f16)
HALF_KERNEL(prod_bf16, widen_bf16, narrow_bf16, a *b)
HALF_KERNEL(max_bf16, widen_bf16, narrow_bf16, largest_f32(a, b))
HALF_KERNEL(min_bf16, widen_bf16, narrow_bf16, smallest_f32(a, b))
HALF_SCALER(scale_bf16, widen_bf16, narrow_bf16)

/* ---- sums of bfloat16: two to a 32-bit word, so that no vector is shuffled ------------------- */

/* Round to bfloat16. A NaN that comes from bfloat16 values has no low bits, so it stays one. */
MT_INLINE uint32_t rounded(float value)
{
    uint32_t bits = bits_of(value);
    return (bits + 0x7fff + ((bits >> 16) & 1)) & 0xffff0000;
}

/* The upper half of `word`, as scale_bf16 would leave it. */
MT_INLINE float term(uint32_t word, float factor)
{
    float value = float_of(word & 0xffff0000);
    return factor == 1 ? value : float_of(rounded(value * factor));
}

MT_INLINE uint32_t packed(float low, float high) { return rounded(low) >> 16 | rounded(high); }

MT_INLINE void add_bf16(void *target, const void *const *sources, int64_t n, int64_t count,
                        float factor)
{
    float low[BLOCK / 2], high[BLOCK / 2];
    for (int64_t start = 0; start < count / 2; start += BLOCK / 2) {
        int64_t length = least(BLOCK / 2, count / 2 - start);
        u32 *into = (u32 *)target + start;
        for (int64_t i = 0; i < length; i++) {
            low[i] = term(into[i] << 16, factor);
            high[i] = term(into[i], factor);
        }
        for (int64_t k = 0; k < n; k++) {
            const u32 *from = (const u32 *)sources[k] + start;
            for (int64_t i = 0; i < length; i++) {
                low[i] += term(from[i] << 16, factor);
                high[i] += term(from[i], factor);
            }
        }
        for (int64_t i = 0; i < length; i++) into[i] = packed(low[i], high[i]);
    }
    if (count % 2) {
        u16 *last = (u16 *)target + count - 1;
        float total = term((uint32_t)*last << 16, factor);
        for (int64_t k = 0; k < n; k++)
            total += term((uint32_t)((const u16 *)sources[k])[count - 1] << 16, factor);
        *last = (uint16_t)(rounded(total) >> 16);
    }
}

static void sum_bf16(void *target, const void *const *sources, int64_t n, int64_t count,
                     double divisor)
{
    (void)divisor;
    add_bf16(target, sources, n, count, 1);
}

static void scaled_sum_bf16(void *target, const void *const *sources, int64_t n, int64_t count,
                            double divisor)
{
    add_bf16(target, sources, n, count, 1.0f / (float)divisor);
}

/* ---- the passes of two ranks, and copies ----------------------------------------------------- */

typedef float floats __attribute__((vector_size(VECTOR))) LOOSE;
typedef uint32_t words __attribute__((vector_size(VECTOR))) LOOSE;
typedef uint16_t halves __attribute__((vector_size(VECTOR))) LOOSE;

MT_INLINE void prefetch(const char *at, int64_t left)
{
    if (left > AHEAD) __builtin_prefetch(at + AHEAD, 0, 2);
}

MT_INLINE int any(halves flags)
{
#if defined(__AVX512F__)
    return _mm512_test_epi32_mask((__m512i)flags, (__m512i)flags) != 0;
#elif defined(__AVX2__)
    return !_mm256_testz_si256((__m256i)flags, (__m256i)flags);
#else
    return memcmp(&flags, &(halves){0}, VECTOR) != 0;
#endif
}

static void add_pair_f32(void *first, void *second, int64_t count, float factor)
{
    char *a = first, *b = second;
    for (; count >= 16; count -= 16) {
        prefetch(a, 4 * count);
        prefetch(b, 4 * count);
        for (int k = 0; k < 64; k += VECTOR, a += VECTOR, b += VECTOR)
            *(floats *)a = *(floats *)b = (*(floats *)a + *(floats *)b) * factor;
    }
    for (; count > 0; count--, a += 4, b += 4)
        *(f32 *)a = *(f32 *)b = (*(f32 *)a + *(f32 *)b) * factor;
}

/* Do add_pair_bf16 with a factor of 1 or 1/2, up to the first vector where that is not exact, and
 * return the elements done. A sum between 2^-63 and 2^65 has not overflowed, and no rounding of a
 * subnormal term could change it. So one less in its exponent gives the sum of the halved terms. */
MT_INLINE int64_t add_vectors_bf16(char *a, char *b, int64_t count, int halve)
{
    int64_t left = count;
    for (; left >= VECTOR / 2; left -= VECTOR / 2, a += VECTOR, b += VECTOR) {
        prefetch(a, 2 * left);
        prefetch(b, 2 * left);
        words x = *(words *)a, y = *(words *)b;
        words low = (words)((floats)(x << 16) + (floats)(y << 16));
        words high = (words)((floats)(x & 0xffff0000) + (floats)(y & 0xffff0000));
        halves sum = (halves)(low >> 16 | (high & 0xffff0000));
        halves lost = (halves)((low & 0xffff) | high << 16);
        sum -= (halves)((lost | (sum & 1)) > 0x8000); /* to nearest even; true is -1 */
        if (halve) {
            halves magnitude = sum + sum, in_range = (halves)(magnitude - 0x4000 < 0x8000);
            if (any(magnitude & ~in_range)) break;
            sum -= in_range & 0x80;
        }
        *(halves *)a = *(halves *)b = sum;
    }
    return count - left;
}

static void add_pair_bf16(void *first, void *second, int64_t count, float factor)
{
    char *a = first, *b = second;
    while (count > 0) {
        int64_t done = factor == 1 ? add_vectors_bf16(a, b, count, 0)
                     : factor == 0.5f ? add_vectors_bf16(a, b, count, 1) : 0;
        if (!done) {
            const void *source = b;
            done = least(count, BLOCK / 4);
            add_bf16(a, &source, 1, done, factor);
            memcpy(b, a, 2 * (size_t)done);
        }
        a += 2 * done, b += 2 * done, count -= done;
    }
}

/* Copy, by no string instruction: on an AMD Zen 3 that, and the memcpy that takes it, is ten times
 * as slow where the target begins 1 to 31 bytes after the source, modulo 4096. Slots begin with a
 * page, large arrays of numpy's 16 bytes after one. */
static void copy(void *target, const void *source, int64_t nbytes)
{
    char *to = target;
    const char *from = source;
#if defined(__AVX2__)
    for (; nbytes >= 64; to += 64, from += 64, nbytes -= 64) {
        prefetch(from, nbytes);
        for (int k = 0; k < 64; k += VECTOR) *(words *)(to + k) = *(const words *)(from + k);
    }
#endif
    memcpy(to, from, (size_t)nbytes);
}

/* The rows are ops, the columns the dtypes in the order of enum mt_dtype. */
const struct mt_folds JOIN(mt_folds_, MT_VARIANT) = {
    .name = TEXT(MT_VARIANT),
    .kernels = {
        [MT_SUM] = {sum_f64, sum_f32, sum_f16, sum_bf16, sum_c64, sum_c128, sum_64, sum_32, sum_16,
                    sum_8, sum_8, or_bool},
        [MT_PROD] = {prod_f64, prod_f32, prod_f16, prod_bf16, prod_c64, prod_c128, prod_64, prod_32,
                     prod_16, prod_8, prod_8, and_bool},
        [MT_MAX] = {max_f64, max_f32, max_f16, max_bf16, NULL, NULL, max_i64, max_i32, max_i16,
                    max_i8, max_u8, or_bool},
        [MT_MIN] = {min_f64, min_f32, min_f16, min_bf16, NULL, NULL, min_i64, min_i32, min_i16,
                    min_i8, min_u8, and_bool},
        /* the sum of 16-bit floats is their mean: they were scaled before */
        [MT_MEAN] = {mean_f64, mean_f32, sum_f16, sum_bf16, mean_c64, mean_c128, NULL, NULL, NULL,
                     NULL, NULL, NULL},
    },
    .scalers = {[MT_FLOAT16] = scale_f16, [MT_BFLOAT16] = scale_bf16},
    .copy = copy,
    .add_pair = {[MT_FLOAT32] = add_pair_f32, [MT_BFLOAT16] = add_pair_bf16},
    .scaled_sum_bf16 = scaled_sum_bf16,
};
