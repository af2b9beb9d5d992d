/* Blocks: small integers with a scale for each block. See codes.h for the contract.
 *
 *     | scales, a float a block | integers, of 8, 4 or 2 bits; those of the last block are whole |
 *
 * Bytes of 4 bits hold numbers 128 apart, of 2 bits 64 apart: so they are packed without shuffles.
 */
#include "codes.h"

#include <math.h>

enum { BLOCK = 256 };

/* What a scale is: such that the largest number gets the largest integer, or one as long as the
 * block; the mean magnitude of what is not zero, or 1: then the integers are signs. ADAPTIVE is
 * LARGEST, except that a block with many small numbers gets logarithmic levels. */
enum { LARGEST, LENGTH, AVERAGE, ONE, ADAPTIVE };

/* Logarithmic levels: compressors/log_blocks.py has the format, and formats.py these numbers. */
enum { OCTAVE = 128, LOST_DEPTH = 8 * OCTAVE - 4, SMALL_DEPTH = 10 * OCTAVE };
enum { MAX_DEPTH = 24 * OCTAVE, MIN_EXCESS = 40 * OCTAVE, MIN_LOST = BLOCK / 2 };
enum { MARGIN_8 = 4 * OCTAVE, MARGIN_4 = OCTAVE / 2 };
enum { MIN_TOP = 30 * OCTAVE, MAX_TOP = 255 * OCTAVE - 1 };

/* Returns the sum of BLOCK numbers, each half added to the other: an order that vectors keep. */
INLINE float halved(float *restrict t)
{
    for (int i = 0; i < 128; i++) t[i] += t[i + 128];
    for (int i = 0; i < 64; i++) t[i] += t[i + 64];
    for (int i = 0; i < 32; i++) t[i] += t[i + 32];
    for (int i = 0; i < 16; i++) t[i] += t[i + 16];
    for (int i = 0; i < 8; i++) t[i] += t[i + 8];
    for (int half = 4; half; half /= 2)
        for (int i = 0; i < half; i++) t[i] += t[i + half];
    return t[0];
}

INLINE int32_t depth_of(float x, int32_t top) { return top - (int32_t)(magnitude(x) >> 16); }

/* Returns the depth of `x`, or 0 if it is too deep to count. */
INLINE int32_t counted_depth(float x, int32_t top)
{
    const int32_t depth = depth_of(x, top);

    return depth & -(depth <= MAX_DEPTH);
}

/* Returns the negative scale of logarithmic levels, or 0 if the block is to have even ones.
 * most: the bits of its largest magnitude. */
INLINE float log_scale_of(const float *restrict x, int32_t most, int64_t levels)
{
    const int32_t top = (int32_t)(((uint32_t)most + 0xffff) >> 16);
    int32_t lost = 0, total = 0, count = 0;

    if (top < MIN_TOP || top > MAX_TOP) return 0;
    for (int i = 0; i < BLOCK; i++) {
        const int32_t depth = counted_depth(x[i], top);
        lost += depth > LOST_DEPTH;
        total += depth > SMALL_DEPTH ? depth : SMALL_DEPTH;
    }
    total -= BLOCK * SMALL_DEPTH;
    if (lost < MIN_LOST && total < MIN_EXCESS) return 0;
    for (int i = 0; i < BLOCK; i++) count += counted_depth(x[i], top) > SMALL_DEPTH;
    const int32_t mean = SMALL_DEPTH + total / (count ? count : 1);
    const int32_t lowest = mean + (levels == 7 ? MARGIN_4 : MARGIN_8);
    const int32_t step = lowest / (int32_t)(2 * (levels - 1) - levels / 3);
    return -float_of((uint32_t)(top << 16 | step));
}

/* Returns the magnitude of logarithmic level `k`, from 0 to `levels`. */
INLINE float log_level(int32_t k, float scale, int32_t levels)
{
    const uint32_t top = magnitude(scale) & 0xffff0000, step = bits_of(scale) << 16;
    const int32_t down = levels - k, steps = down + (down > levels / 3 ? down - levels / 3 : 0);

    return float_of((top - (uint32_t)steps * step) & -(uint32_t)(k != 0));
}

INLINE float scale_of(const float *restrict x, int64_t rule, int64_t levels)
{
    const float tiny = 0x1p-126f;
    float t[BLOCK], largest, scale;
    int32_t most = 0, count = 0;

    for (int i = 0; i < BLOCK; i++) {  /* as integers: a NaN is the largest */
        int32_t m = (int32_t)magnitude(x[i]);
        most = m > most ? m : most;
    }
    largest = float_of((uint32_t)most);
    if (rule == ADAPTIVE && (scale = log_scale_of(x, most, levels)) < 0) return scale;
    if (rule == ONE) return most < 0x7f800000 ? 1 : NAN;
    if (rule == AVERAGE) {
        for (int i = 0; i < BLOCK; i++) t[i] = float_of(magnitude(x[i]));
        for (int i = 0; i < BLOCK; i++) count += x[i] != 0;
        return halved(t) / (float)(count ? count : 1);
    }
    largest = largest < tiny ? tiny : largest;
    if (rule == LENGTH) {
        for (int i = 0; i < BLOCK; i++) t[i] = x[i] / largest;
        for (int i = 0; i < BLOCK; i++) t[i] *= t[i];
        largest *= sqrtf(halved(t));
    }
    scale = largest / (float)levels;
    return scale < tiny ? tiny : scale;
}

/* Writes BLOCK numbers in even steps between -1/2 and 1/2, without these. */
INLINE void draw_noise(uint32_t seed, float *restrict noise)
{
    for (int i = 0; i < BLOCK / 2; i++) {
        uint32_t both = drawn(seed + (uint32_t)i);
        noise[i] = (float)(int32_t)(both & 0xffff) * 0x1p-16f - (0.5f - 0x1p-17f);
        noise[i + BLOCK / 2] = (float)(int32_t)(both >> 16) * 0x1p-16f - (0.5f - 0x1p-17f);
    }
}

/* Rounds x / scale to integers: to the nearest, or up or down by what is drawn. */
INLINE void round_block(const float *restrict x, float scale, float levels, int64_t draws,
                        uint32_t seed, int8_t *restrict integers)
{
    const float shift = 0x1.8p23f;  /* leaves the integer in the low bits */
    float noise[BLOCK];

    if (!draws) {
        for (int i = 0; i < BLOCK; i++) integers[i] = (int8_t)bits_of(x[i] / scale + shift);
        return;
    }
    draw_noise(seed, noise);
    for (int i = 0; i < BLOCK; i++) {
        float y = x[i] / scale;
        y = y > levels ? levels : y;  /* it may be above by its last bit */
        y = y < -levels ? -levels : y;
        integers[i] = (int8_t)bits_of(y + noise[i] + shift);
    }
}

/* Rounds x to logarithmic levels, as `round_block` does to even ones. */
INLINE void round_log_block(const float *restrict x, float scale, int32_t levels, int64_t draws,
                            uint32_t seed, int8_t *restrict integers)
{
    const int32_t top = (int32_t)(magnitude(scale) >> 16);
    const float step = (float)(bits_of(scale) & 0xffff);
    float noise[BLOCK];

    if (draws) draw_noise(seed, noise);
    else memset(noise, 0, sizeof noise);
    for (int i = 0; i < BLOCK; i++) {
        /* Vectors divide only floats. With such small integers, the truncated result is exact. */
        const int32_t steps = (int32_t)((float)(depth_of(x[i], top) - 1) / step);
        int32_t k = levels - 1 - (steps > levels / 3 ? (steps + levels / 3) >> 1 : steps);
        k = k < 0 ? 0 : k;
        const float low = log_level(k, scale, levels), high = log_level(k + 1, scale, levels);
        k += fabsf(x[i]) - low > (high - low) * (0.5f - noise[i]);
        integers[i] = (int8_t)(x[i] < 0 ? -k : k);
    }
}

/* Writes the BLOCK numbers that integers of `bits` bits stand for with logarithmic levels. */
INLINE void decode_log_block(const int8_t *restrict q, float scale, int64_t bits, float *restrict x)
{
    const int32_t levels = (1 << (bits - 1)) - 1;

    for (int i = 0; i < BLOCK; i++) {
        const int32_t k = q[i];
        const float level = log_level(k < 0 ? -k : k, scale, levels);
        x[i] = float_of(bits_of(level) | ((uint32_t)k & 0x80000000));
    }
}

INLINE void pack_block(const int8_t *restrict q, int64_t bits, uint8_t *restrict bytes)
{
    if (bits == 8) memcpy(bytes, q, BLOCK);
    else if (bits == 4)
        for (int i = 0; i < 128; i++)
            bytes[i] = (uint8_t)(((unsigned)q[i] + 8) % 16 | ((unsigned)q[i + 128] + 8) % 16 << 4);
    else
        for (int i = 0; i < 64; i++)
            bytes[i] = (uint8_t)(((unsigned)q[i] + 1) % 4 | ((unsigned)q[i + 64] + 1) % 4 << 2
                                 | ((unsigned)q[i + 128] + 1) % 4 << 4
                                 | ((unsigned)q[i + 192] + 1) % 4 << 6);
}

INLINE void unpack_block(const uint8_t *restrict bytes, int64_t bits, int8_t *restrict q)
{
    if (bits == 8) memcpy(q, bytes, BLOCK);
    else if (bits == 4)
        for (int k = 0; k < 2; k++)
            for (int i = 0; i < 128; i++) q[128 * k + i] = (int8_t)((bytes[i] >> 4 * k & 15) - 8);
    else
        for (int k = 0; k < 4; k++)
            for (int i = 0; i < 64; i++) q[64 * k + i] = (int8_t)((bytes[i] >> 2 * k & 3) - 1);
}

/* Writes `values` into `message`; left: NULL, or where to write what is lost. draws: whether
 * numbers are rounded by what is drawn with `seed`. */
INLINE void pack_blocks(const float *values, int64_t count, int64_t bits, int64_t levels,
                        int64_t rule, int64_t draws, uint32_t seed, uint8_t *message, float *left)
{
    const int64_t blocks = (count + BLOCK - 1) / BLOCK;
    float *scales = (float *)message, padded[BLOCK], decoded[BLOCK];
    uint8_t *bytes = message + 4 * blocks;
    int8_t q[BLOCK];

    for (int64_t block = 0; block < blocks; block++, bytes += BLOCK / 8 * bits) {
        int64_t start = BLOCK * block, length = least(BLOCK, count - start);
        const float *x = values + start;
        if (length < BLOCK) {
            memset(padded, 0, sizeof padded);
            x = memcpy(padded, x, (size_t)length * sizeof *x);
        }
        const float scale = scales[block] = scale_of(x, rule, levels);
        const uint32_t own_seed = seed + (uint32_t)block * (BLOCK / 2);
        if (rule == AVERAGE || rule == ONE)
            for (int i = 0; i < BLOCK; i++) q[i] = (int8_t)((x[i] > 0) - (x[i] < 0));
        else if (scale < 0) round_log_block(x, scale, (int32_t)levels, draws, own_seed, q);
        else round_block(x, scale, (float)levels, draws, own_seed, q);
        pack_block(q, bits, bytes);
        if (left && scale < 0) {
            decode_log_block(q, scale, bits, decoded);
            for (int64_t i = 0; i < length; i++) left[start + i] = x[i] - decoded[i];
        } else if (left)
            for (int64_t i = 0; i < length; i++) left[start + i] = x[i] - (float)q[i] * scale;
    }
}

INLINE void mt_pack_levels_any(uint8_t *messages, int64_t rows, int64_t stride, int64_t count,
                               const float *values, float *left, const int64_t *seeds,
                               int64_t bits, int64_t levels, int64_t rule)
{
    for (int64_t row = 0; row < rows; row++)
        pack_blocks(values + row * count, count, bits, levels, rule, seeds != NULL,
                    seeds ? (uint32_t)seeds[row] : 0, messages + row * stride,
                    left ? left + row * count : NULL);
}
PUBLIC(mt_pack_levels,
       (uint8_t *messages, int64_t rows, int64_t stride, int64_t count, const float *values,
        float *left, const int64_t *seeds, int64_t bits, int64_t levels, int64_t rule),
       (messages, rows, stride, count, values, left, seeds, bits, levels, rule))

INLINE void mt_sum_blocks_any(const uint8_t *messages, int64_t rows, int64_t stride, int64_t count,
                              float *total, int64_t bits)
{
    const int64_t blocks = (count + BLOCK - 1) / BLOCK;
    float decoded[BLOCK];
    int8_t q[BLOCK];

    for (int64_t block = 0; block < blocks; block++) {
        int64_t start = BLOCK * block, length = least(BLOCK, count - start);
        float *restrict into = total + start;
        for (int64_t row = 0; row < rows; row++) {
            const uint8_t *message = messages + row * stride;
            const float scale = ((const float *)message)[block];
            unpack_block(message + 4 * blocks + BLOCK / 8 * bits * block, bits, q);
            if (scale < 0) {
                decode_log_block(q, scale, bits, decoded);
                if (row == 0) memcpy(into, decoded, (size_t)length * sizeof *into);
                else
                    for (int64_t i = 0; i < length; i++) into[i] += decoded[i];
            } else if (row == 0)
                for (int64_t i = 0; i < length; i++) into[i] = (float)q[i] * scale;
            else
                for (int64_t i = 0; i < length; i++) into[i] += (float)q[i] * scale;
        }
    }
}
PUBLIC(mt_sum_blocks,
       (const uint8_t *messages, int64_t rows, int64_t stride, int64_t count, float *total,
        int64_t bits),
       (messages, rows, stride, count, total, bits))

void mt_decode_blocks(const uint8_t *messages, int64_t rows, int64_t stride, int64_t count,
                      float *values, int64_t bits)
{
    for (int64_t row = 0; row < rows; row++)
        mt_sum_blocks(messages + row * stride, 1, 0, count, values + row * count, bits);
}

/* ---- one bit: the sign, and two means for each block ----------------------------------------- */

/*     | for each block the mean of what is above zero, and of what is below | a bit a number | */

INLINE void pack_signs(const float *values, int64_t count, uint8_t *message, float *left)
{
    const int64_t blocks = (count + BLOCK - 1) / BLOCK;
    float *means = (float *)message, x[BLOCK], above[BLOCK], below[BLOCK];
    uint8_t *bytes = message + 8 * blocks, negative[BLOCK], packed[BLOCK / 8];

    for (int64_t block = 0; block < blocks; block++, means += 2, bytes += BLOCK / 8) {
        int64_t start = BLOCK * block, length = least(BLOCK, count - start);
        int32_t more = 0, less = 0;
        memset(x, 0, sizeof x);
        memcpy(x, values + start, (size_t)length * sizeof *x);
        for (int i = 0; i < BLOCK; i++) more += x[i] > 0;
        for (int i = 0; i < BLOCK; i++) less += x[i] < 0;
        for (int i = 0; i < BLOCK; i++) above[i] = x[i] < 0 ? 0 : x[i];  /* a NaN is in both */
        for (int i = 0; i < BLOCK; i++) below[i] = x[i] > 0 ? 0 : x[i];
        const float high = means[0] = halved(above) / (float)(more ? more : 1);
        const float low = means[1] = halved(below) / (float)(less ? less : 1);
        for (int i = 0; i < BLOCK; i++) negative[i] = x[i] < 0;
        memset(packed, 0, sizeof packed);
        for (int k = 0; k < 8; k++)
            for (int i = 0; i < 32; i++) packed[i] |= (uint8_t)(negative[32 * k + i] << k);
        memcpy(bytes, packed, sizeof packed);
        if (left)
            for (int64_t i = 0; i < length; i++)
                left[start + i] = x[i] - (x[i] < 0 ? low : high);
    }
}

INLINE void mt_pack_signs_any(uint8_t *messages, int64_t rows, int64_t stride, int64_t count,
                              const float *values, float *left)
{
    for (int64_t row = 0; row < rows; row++)
        pack_signs(values + row * count, count, messages + row * stride,
                   left ? left + row * count : NULL);
}
PUBLIC(mt_pack_signs,
       (uint8_t *messages, int64_t rows, int64_t stride, int64_t count, const float *values,
        float *left),
       (messages, rows, stride, count, values, left))

INLINE void mt_sum_signs_any SUM
{
    const int64_t blocks = (count + BLOCK - 1) / BLOCK;
    float decoded[BLOCK];

    for (int64_t block = 0; block < blocks; block++) {
        int64_t start = BLOCK * block, length = least(BLOCK, count - start);
        for (int64_t row = 0; row < rows; row++) {
            const uint8_t *message = messages + row * stride;
            const float *means = (const float *)message + 2 * block;
            const uint8_t *bytes = message + 8 * blocks + BLOCK / 8 * block;
            const float above = means[0], below = means[1];
            for (int k = 0; k < 8; k++)
                for (int i = 0; i < 32; i++)
                    decoded[32 * k + i] = bytes[i] >> k & 1 ? below : above;
            for (int64_t i = 0; i < length; i++)
                total[start + i] = row ? total[start + i] + decoded[i] : decoded[i];
        }
    }
}
PUBLIC(mt_sum_signs, SUM, (messages, rows, stride, count, total))
DECODES(mt_decode_signs, mt_sum_signs)

/* ---- one bit in both directions: votes, and signs with a scale ------------------------------- */

/*     | a bit a number | if scaled, a bfloat16 a block | a bit a group: whether it is not zero |
 *
 * Bit k of byte i of a block stands for number i of group k. See compressors/sign_bits.py. */

enum { GROUP = 32, GROUPS = BLOCK / GROUP };
enum { AHEAD = 2, LINE = 16 };  /* blocks by which a prefetch leads; floats in a cache line */

/* Returns block `block` of `values`; a short one is copied to `padded`, with zeros behind it. */
INLINE const float *whole_block(const float *values, int64_t count, int64_t block, float *padded)
{
    const int64_t length = count - BLOCK * block;

    if (length >= BLOCK) return values + BLOCK * block;
    memset(padded, 0, BLOCK * sizeof *padded);
    return memcpy(padded, values + BLOCK * block, (size_t)length * sizeof *padded);
}

/* Starts to load a later block of `values`, so that the work on this one hides the wait. */
INLINE void prefetch(const float *values, int64_t count, int64_t block)
{
    if (BLOCK * (block + AHEAD + 1) > count) return;
    for (int i = 0; i < BLOCK; i += LINE) __builtin_prefetch(values + BLOCK * (block + AHEAD) + i);
}

/* Writes the bits of the negative and of the positive numbers; returns those of the groups. */
INLINE uint8_t sign_bits(const float *restrict x, uint32_t *restrict negative,
                         uint32_t *restrict positive)
{
    unsigned nonzero = 0;

    for (int i = 0; i < GROUP; i++) negative[i] = positive[i] = 0;
    for (int k = 0; k < GROUPS; k++, x += GROUP) {
        const uint32_t bit = 1u << k;
        uint32_t any = 0;
        for (int i = 0; i < GROUP; i++) {
            negative[i] |= -(uint32_t)(x[i] < 0) & bit;
            positive[i] |= -(uint32_t)(x[i] > 0) & bit;
            any |= magnitude(x[i]);
        }
        nonzero |= any ? bit : 0;
    }
    return (uint8_t)nonzero;
}

/* Writes the BLOCK numbers that `bytes` stand for: `scale` with their signs, or zero. */
INLINE void unpack_bits(const uint8_t *restrict bytes, unsigned nonzero, float scale,
                        float *restrict x)
{
    uint32_t wide[GROUP];

    for (int i = 0; i < GROUP; i++) wide[i] = bytes[i];
    for (int k = 0; k < GROUPS; k++, x += GROUP) {
        const uint32_t keep = -(nonzero >> k & 1u);
        for (int i = 0; i < GROUP; i++)
            x[i] = float_of((bits_of(scale) ^ wide[i] >> k << 31) & keep);
    }
}

INLINE void mt_pack_votes_any(uint8_t *messages, int64_t rows, int64_t stride, int64_t count,
                              const float *values, const int64_t *seeds, int64_t flip)
{
    const int64_t blocks = (count + BLOCK - 1) / BLOCK;
    uint32_t negative[GROUP], positive[GROUP], words[GROUP / 4];
    uint8_t coins[GROUP];
    float padded[BLOCK];

    for (int64_t row = 0; row < rows; row++, values += count, messages += stride)
        for (int64_t block = 0; block < blocks; block++) {
            const uint32_t first = (uint32_t)(seeds[row] + GROUP / 4 * block);
            const float *x = whole_block(values, count, block, padded);
            uint8_t *restrict bytes = messages + GROUP * block;
            messages[GROUP * blocks + block] = sign_bits(x, negative, positive);
            for (uint32_t i = 0; i < GROUP / 4; i++) words[i] = drawn(first + i) ^ -(uint32_t)flip;
            memcpy(coins, words, sizeof coins);
            for (int i = 0; i < GROUP; i++)
                bytes[i] = (uint8_t)(negative[i] | (coins[i] & ~positive[i]));
        }
}
PUBLIC(mt_pack_votes,
       (uint8_t *messages, int64_t rows, int64_t stride, int64_t count, const float *values,
        const int64_t *seeds, int64_t flip),
       (messages, rows, stride, count, values, seeds, flip))

/* Writes `x` as block `block` of a message of `blocks`, and its values to `decoded` if not NULL.
 * The scale is `gain` times the mean magnitude of the groups that are not zero. */
INLINE void pack_bits(const float *restrict x, float gain, uint8_t *restrict message,
                      int64_t blocks, int64_t block, float *restrict decoded)
{
    uint32_t negative[GROUP], positive[GROUP];
    uint8_t *bytes = message + GROUP * block;
    float t[BLOCK];
    const uint8_t nonzero = sign_bits(x, negative, positive);
    const int used = GROUP * (nonzero ? __builtin_popcount(nonzero) : 1);

    for (int i = 0; i < BLOCK; i++) t[i] = float_of(magnitude(x[i]));
    const uint16_t scale = (uint16_t)(bits_of(halved(t) / (float)used * gain) >> 16);
    for (int i = 0; i < GROUP; i++) bytes[i] = (uint8_t)negative[i];
    ((uint16_t *)(message + GROUP * blocks))[block] = scale;
    message[(GROUP + 2) * blocks + block] = nonzero;
    if (decoded) unpack_bits(bytes, nonzero, float_of_bf16(scale), decoded);
}

/* `left` may be `values` itself. */
INLINE void mt_pack_bits_any(uint8_t *messages, int64_t rows, int64_t stride, int64_t count,
                             const float *values, float *left, float gain)
{
    const int64_t blocks = (count + BLOCK - 1) / BLOCK;
    float padded[BLOCK], decoded[BLOCK];

    for (int64_t row = 0; row < rows; row++, values += count, messages += stride)
        for (int64_t block = 0; block < blocks; block++) {
            const float *x = whole_block(values, count, block, padded);
            prefetch(values, count, block);
            if (left) prefetch(left + row * count, count, block);
            pack_bits(x, gain, messages, blocks, block, left ? decoded : NULL);
            if (!left) continue;
            float *into = left + row * count + BLOCK * block;
            const int64_t length = least(BLOCK, count - BLOCK * block);
            for (int64_t i = 0; i < length; i++) into[i] = x[i] - decoded[i];
        }
}
PUBLIC(mt_pack_bits,
       (uint8_t *messages, int64_t rows, int64_t stride, int64_t count, const float *values,
        float *left, float gain),
       (messages, rows, stride, count, values, left, gain))

/* Packs values + scale * decay * residual, with the bits of `mt_add_decayed`, and replaces the
 * residual by what is lost. */
INLINE void mt_add_and_pack_bits_any(uint8_t *messages, int64_t rows, int64_t stride, int64_t count,
                                     const float *values, float *residual, float gain, float decay,
                                     float scale)
{
    const int64_t blocks = (count + BLOCK - 1) / BLOCK;
    float x[BLOCK], decoded[BLOCK];

    for (int64_t row = 0; row < rows; row++, values += count, residual += count, messages += stride)
        for (int64_t block = 0; block < blocks; block++) {
            const int64_t start = BLOCK * block, length = least(BLOCK, count - start);
            if (length < BLOCK) memset(x, 0, sizeof x);
            for (int64_t i = 0; i < length; i++)
                x[i] = fmaf(scale, residual[start + i] * decay, values[start + i]);
            prefetch(values, count, block);
            prefetch(residual, count, block);
            pack_bits(x, gain, messages, blocks, block, decoded);
            for (int64_t i = 0; i < length; i++) residual[start + i] = x[i] - decoded[i];
        }
}
PUBLIC(mt_add_and_pack_bits,
       (uint8_t *messages, int64_t rows, int64_t stride, int64_t count, const float *values,
        float *residual, float gain, float decay, float scale),
       (messages, rows, stride, count, values, residual, gain, decay, scale))

/* Writes the sum of block `block` of all messages to `into`, without the padding of a short one. */
INLINE void sum_bits(const uint8_t *messages, int64_t rows, int64_t stride, int64_t count,
                     int64_t scaled, int64_t block, float *restrict into)
{
    const int64_t blocks = (count + BLOCK - 1) / BLOCK;
    const int64_t length = least(BLOCK, count - BLOCK * block);
    float decoded[BLOCK];

    for (int64_t row = 0; row < rows; row++) {
        const uint8_t *message = messages + row * stride;
        const uint16_t *scales = (const uint16_t *)(message + GROUP * blocks);
        const float scale = scaled ? float_of_bf16(scales[block]) : 1;
        const uint8_t nonzero = message[(GROUP + 2 * scaled) * blocks + block];
        if (row == 0 && length == BLOCK) {
            unpack_bits(message + GROUP * block, nonzero, scale, into);
            continue;
        }
        unpack_bits(message + GROUP * block, nonzero, scale, decoded);
        if (row == 0) memcpy(into, decoded, (size_t)length * sizeof *into);
        else
            for (int64_t i = 0; i < length; i++) into[i] += decoded[i];
    }
}

INLINE void mt_sum_bits_any(const uint8_t *messages, int64_t rows, int64_t stride, int64_t count,
                            float *total, int64_t scaled)
{
    for (int64_t block = 0; BLOCK * block < count; block++)
        sum_bits(messages, rows, stride, count, scaled, block, total + BLOCK * block);
}
PUBLIC(mt_sum_bits,
       (const uint8_t *messages, int64_t rows, int64_t stride, int64_t count, float *total,
        int64_t scaled),
       (messages, rows, stride, count, total, scaled))

void mt_decode_bits(const uint8_t *messages, int64_t rows, int64_t stride, int64_t count,
                    float *values, int64_t scaled)
{
    for (int64_t row = 0; row < rows; row++)
        mt_sum_bits(messages + row * stride, 1, 0, count, values + row * count, scaled);
}

/* The work of a chunk's owner: see `ScaledSigns._encode_mean`. The mean never reaches memory.
 * It has torch's bits where torch's `add(alpha=)` is a fused multiply-add. */
INLINE void mt_pack_mean_bits_any(const uint8_t *received, int64_t rows, int64_t stride,
                                  int64_t count, float *residual, uint8_t *message, float gain,
                                  float limit)
{
    const int64_t blocks = (count + BLOCK - 1) / BLOCK;
    const float size = (float)rows, share = (float)(1.0 / (double)rows);
    float mean[BLOCK], decoded[BLOCK];

    for (int64_t block = 0; block < blocks; block++, residual += BLOCK) {
        const int64_t length = least(BLOCK, count - BLOCK * block);
        if (length < BLOCK) memset(mean, 0, sizeof mean);
        sum_bits(received, rows, stride, count, 1, block, mean);
        for (int64_t i = 0; i < length; i++) {
            float x = fmaf(share, residual[i], mean[i] / size);
            x = x > limit ? limit : x;  /* a NaN stays one */
            mean[i] = x < -limit ? -limit : x;
        }
        pack_bits(mean, gain, message, blocks, block, decoded);
        for (int64_t i = 0; i < length; i++) residual[i] = (mean[i] - decoded[i]) * size;
    }
}
PUBLIC(mt_pack_mean_bits,
       (const uint8_t *received, int64_t rows, int64_t stride, int64_t count, float *residual,
        uint8_t *message, float gain, float limit),
       (received, rows, stride, count, residual, message, gain, limit))
