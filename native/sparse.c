/* Sparse messages with low-bit values and Elias-Fano indices. See codes.h for the contract, and
 * mpitrain/compressors/fast_sgd.py for the format and for k, `low`, `bits` and `bitmap`.
 * The largest values of a whole tensor are selected in select.c.
 */
#include "codes.h"

enum {
    MAX_LEVELS = 128,
    MAX_PER_BLOCK = 64,
    BATCH = 512  /* entries that are decoded at once */
};

/* Sets the ones of `number`, of at most 32 bits, from bit `offset` on. */
INLINE void write_bits(uint32_t *words, int64_t offset, uint64_t number)
{
    uint64_t wide = number << (offset & 31);

    words[offset >> 5] |= (uint32_t)wide;
    if (wide >> 32) words[(offset >> 5) + 1] |= (uint32_t)(wide >> 32);
}

/* Returns `width` bits, from 1 to 32, from bit `offset` on. */
INLINE uint32_t read_bits(const uint32_t *words, int64_t offset, int64_t width)
{
    uint64_t wide = words[offset >> 5] | (uint64_t)words[(offset + width - 1) >> 5] << 32;

    return (uint32_t)(wide >> (offset & 31) & ((1ull << width) - 1));
}

/* Inserts `key` among n descending `keys`; the least ends up in keys[n]. */
INLINE void insert(uint64_t *keys, int64_t n, uint64_t key)
{
    for (; n > 0 && keys[n - 1] < key; n--) keys[n] = keys[n - 1];
    keys[n] = key;
}

/* Writes the `per_block` largest of each `block` of `values`, k in all, and their ascending
 * indices. Ties go to the lower index. */
void mt_select_blocks(const float *values, int64_t count, int64_t block, int64_t per_block,
                      int64_t k, float *largest, int32_t *indices)
{
    for (int64_t start = 0, entry = 0; entry < k; start += block) {
        const int64_t n = least(per_block, k - entry), end = least(start + block, count);
        uint64_t keys[MAX_PER_BLOCK];
        memset(keys, 0, (size_t)n * sizeof *keys);
        for (int64_t i = start; i < end; i++) {
            uint64_t key = (uint64_t)magnitude(values[i]) << 32 | ~(uint32_t)i;
            if (key > keys[n - 1]) insert(keys, n - 1, key);
        }
        for (int64_t i = 0; i < n; i++) insert(keys, i, (uint32_t)keys[i]);  /* by index */
        for (int64_t i = 0; i < n; i++, entry++) {
            indices[entry] = (int32_t)~(uint32_t)keys[i];
            largest[entry] = values[indices[entry]];
        }
    }
}

/* Encodes k `values` at ascending `indices`. residual: NULL, or where to write their errors. */
void mt_pack_sparse(const float *values, const int32_t *indices, float *residual, uint8_t *message,
                    int64_t nbytes, int64_t k, int64_t low, int64_t bits)
{
    const int64_t count = 1 << (bits - 1), width = low + bits;
    float *levels = (float *)message;
    uint32_t *words = (uint32_t *)(levels + count), lowest = UINT32_MAX, highest = 0;
    double sums[MAX_LEVELS] = {0}, members[MAX_LEVELS] = {0};

    memset(message, 0, (size_t)nbytes);
    for (int64_t i = 0; i < k; i++) {
        uint32_t m = magnitude(values[i]);
        if (m && m < lowest) lowest = m;
        if (m > highest) highest = m;
    }
    for (int64_t i = 0, entry = 0; i < k; i++) {
        uint32_t m = magnitude(values[i]), index = (uint32_t)indices[i];
        if (!m) continue;
        uint64_t level = (uint64_t)(m - lowest) * (uint64_t)count / (highest - lowest + 1);
        uint64_t code = level | (uint64_t)(bits_of(values[i]) >> 31) << (bits - 1);
        sums[level] += float_of(m);
        members[level]++;
        write_bits(words, entry * width, (index & ((1u << low) - 1)) | code << low);
        write_bits(words, k * width + entry++ + (index >> low), 1);
    }
    for (int64_t level = 0; level < count; level++)
        if (members[level]) levels[level] = (float)(sums[level] / members[level]);
    for (int64_t i = 0, entry = 0; residual && i < k; i++) {
        if (!magnitude(values[i])) continue;
        uint32_t code = read_bits(words, entry++ * width + low, bits);
        uint32_t sent = bits_of(levels[code & (count - 1)]) | code >> (bits - 1) << 31;
        residual[indices[i]] = values[i] - float_of(sent);
    }
}

/* Sums such messages. Whatever they hold, it writes only within `total`. */
void mt_sum_sparse(const uint8_t *messages, int64_t rows, int64_t stride, int64_t count,
                   float *total, int64_t k, int64_t low, int64_t bits, int64_t bitmap)
{
    const int64_t levels = 1 << (bits - 1), width = low + bits;

    memset(total, 0, (size_t)count * sizeof *total);
    for (int64_t row = 0; row < rows; row++) {
        const uint32_t *header = (const uint32_t *)(messages + row * stride);
        const uint32_t *words = header + levels;
        for (int64_t start = 0, entry = 0; start < bitmap;) {
            int64_t indices[BATCH], n = 0;
            float values[BATCH];
            for (; start < bitmap && n + 32 <= BATCH; start += 32) {
                uint32_t ones = read_bits(words, k * width + start, least(32, bitmap - start));
                for (; ones; ones &= ones - 1) indices[n++] = start + __builtin_ctz(ones);
            }
            n = least(n, k - entry);
            for (int64_t i = 0; i < n; i++, entry++) {
                uint32_t field = read_bits(words, entry * width, width), code = field >> low;
                indices[i] = (indices[i] - entry) << low | (field & ((1u << low) - 1));
                values[i] = float_of(header[code & (levels - 1)] | code >> (bits - 1) << 31);
            }
            for (int64_t i = 0; i < n; i++)  /* a loop of its own, so that cache misses overlap */
                if (indices[i] < count) total[indices[i]] += values[i];
        }
    }
}
