/* Many bytes at once: CRC32 of blocks, of memory or of a file while it is read, a search for NaN
 * in the same pass, and copies.
 *
 * The polynomial is that of IEEE 802.3, as zlib and gzip have it, so that a checkpoint can be
 * verified without this file. It knows nothing of checkpoints: who calls it, and what is done
 * without it, is in mpitrain/checkpoint/format/bulk.py.
 *
 * Ways with the same result. The table: eight bytes a step (Kounavis and Berry, A systematic
 * approach to building high performance software-based CRC generators, 2005). Folding, where the
 * processor multiplies polynomials: bytes n to n + 63 are moved on over 64 bytes (wide: over 256),
 * by multiplication with x^(512+32) and x^(512-32) modulo the polynomial, and added to what is
 * there; what is left in the end has the checksum of all (Gopal et al., Fast CRC computation for
 * generic polynomials using PCLMULQDQ instruction, Intel 2009). On 64-bit Arm, its CRC32
 * instruction.
 */
#include <errno.h>
#include <pthread.h>
#include <stdint.h>
#include <string.h>
#include <sys/types.h>
#include <unistd.h>

enum { PIECE = 1 << 15 };  /* bytes that are copied before they are summed: they are in cache */

static uint32_t tables[8][256];  /* tables[k][b]: CRC of byte b followed by k zero bytes */

static void fill_tables(void)
{
    for (uint32_t byte = 0; byte < 256; byte++) {
        uint32_t crc = byte;
        for (int bit = 0; bit < 8; bit++) crc = crc >> 1 ^ (crc & 1 ? 0xedb88320u : 0);
        tables[0][byte] = crc;
    }
    for (int k = 1; k < 8; k++)
        for (int byte = 0; byte < 256; byte++) {
            uint32_t before = tables[k - 1][byte];
            tables[k][byte] = before >> 8 ^ tables[0][before & 255];
        }
}

/* Returns the register after nbytes of data; it begins and ends without the inversion of bits. */
typedef uint32_t way(uint32_t crc, const uint8_t *data, int64_t nbytes);

static uint32_t by_table(uint32_t crc, const uint8_t *data, int64_t nbytes)
{
    for (; nbytes >= 8; data += 8, nbytes -= 8) {
        uint32_t low = crc ^ (data[0] | data[1] << 8 | data[2] << 16 | (uint32_t)data[3] << 24);
        crc = tables[7][low & 255] ^ tables[6][low >> 8 & 255] ^ tables[5][low >> 16 & 255]
            ^ tables[4][low >> 24] ^ tables[3][data[4]] ^ tables[2][data[5]] ^ tables[1][data[6]]
            ^ tables[0][data[7]];
    }
    for (; nbytes > 0; data++, nbytes--) crc = crc >> 8 ^ tables[0][(crc ^ *data) & 255];
    return crc;
}

#if defined(__x86_64__)
#include <immintrin.h>

/* Multiplies both halves of each 128 bits of `lane` by the halves of `by`, and adds `next`. */
#define FOLD(lane, by, next)                                                                       \
    _mm_xor_si128(_mm_xor_si128(_mm_clmulepi64_si128(lane, by, 0x00),                              \
                                _mm_clmulepi64_si128(lane, by, 0x11)), next)
#define FOLD_WIDE(lane, by, next)                                                                  \
    _mm512_ternarylogic_epi64(_mm512_clmulepi64_epi128(lane, by, 0x00),                            \
                              _mm512_clmulepi64_epi128(lane, by, 0x11), next, 0x96)

__attribute__((target("pclmul,sse4.1")))
static uint32_t by_folding(uint32_t crc, const uint8_t *data, int64_t nbytes)
{
    const __m128i over_64 = _mm_set_epi64x(0x1c6e41596, 0x154442bd4);
    __m128i lanes[4];

    if (nbytes < 64) return by_table(crc, data, nbytes);
    for (int k = 0; k < 4; k++) lanes[k] = _mm_loadu_si128((const __m128i *)data + k);
    lanes[0] = _mm_xor_si128(lanes[0], _mm_cvtsi32_si128((int)crc));
    for (data += 64, nbytes -= 64; nbytes >= 64; data += 64, nbytes -= 64)
        for (int k = 0; k < 4; k++)
            lanes[k] = FOLD(lanes[k], over_64, _mm_loadu_si128((const __m128i *)data + k));
    return by_table(by_table(0, (const uint8_t *)lanes, 64), data, nbytes);
}

__attribute__((target("avx512f,vpclmulqdq,pclmul,sse4.1")))
static uint32_t by_wide_folding(uint32_t crc, const uint8_t *data, int64_t nbytes)
{
    const __m512i over_256 = _mm512_broadcast_i32x4(_mm_set_epi64x(0x1322d1430, 0x11542778a));
    __m512i lanes[4];

    if (nbytes < 512) return by_folding(crc, data, nbytes);
    for (int k = 0; k < 4; k++) lanes[k] = _mm512_loadu_si512(data + 64 * k);
    lanes[0] = _mm512_xor_si512(lanes[0], _mm512_zextsi128_si512(_mm_cvtsi32_si128((int)crc)));
    for (data += 256, nbytes -= 256; nbytes >= 256; data += 256, nbytes -= 256)
        for (int k = 0; k < 4; k++)
            lanes[k] = FOLD_WIDE(lanes[k], over_256, _mm512_loadu_si512(data + 64 * k));
    return by_folding(by_folding(0, (const uint8_t *)lanes, 256), data, nbytes);
}

/* Returns how many of `ways` this processor has. */
static int way_count(void)
{
    __builtin_cpu_init();
    if (!__builtin_cpu_supports("pclmul") || !__builtin_cpu_supports("sse4.1")) return 1;
    return __builtin_cpu_supports("avx512f") && __builtin_cpu_supports("vpclmulqdq") ? 3 : 2;
}

/* 3, 15 and 49 GB/s on a core of an AMD EPYC (Zen 5), from its cache; zlib 7. */
static way *const ways[] = {by_table, by_folding, by_wide_folding};
#elif defined(__aarch64__) && defined(__AARCH64EL__) && defined(__linux__)
#include <sys/auxv.h>

/* In assembly, because compilers and their versions differ in how they enable the intrinsic. */
static uint32_t by_instruction(uint32_t crc, const uint8_t *data, int64_t nbytes)
{
    for (; nbytes >= 8; data += 8, nbytes -= 8) {
        uint64_t word;
        memcpy(&word, data, sizeof word);
        __asm__(".arch_extension crc\n\tcrc32x %w0, %w0, %x1" : "+r"(crc) : "r"(word));
    }
    return by_table(crc, data, nbytes);
}

static way *const ways[] = {by_table, by_instruction};
static int way_count(void) { return getauxval(AT_HWCAP) & HWCAP_CRC32 ? 2 : 1; }
#else
static way *const ways[] = {by_table};
static int way_count(void) { return 1; }
#endif

static int known;  /* ways that this processor has; the last is the fastest */

static void choose(void)
{
    fill_tables();
    known = way_count();
}

static way *fastest(void)
{
    static pthread_once_t once = PTHREAD_ONCE_INIT;
    pthread_once(&once, choose);
    return ways[known - 1];
}

/* Returns how many ways this processor has: for tests, which try mt_crc32_by of each. */
int64_t mt_crc32_ways(void)
{
    fastest();
    return known;
}

/* Returns zlib's crc32(crc, data, nbytes), by way number `number`. */
uint32_t mt_crc32_by(int64_t number, uint32_t crc, const void *data, int64_t nbytes)
{
    fastest();
    return ~ways[number](~crc, data, nbytes);
}

/* A search for NaN in floats of any width, 64 bits at a time. Both constants repeat an element's.
 * An element is NaN if its magnitude is above that of infinity, and then the sum of its magnitude
 * and `excess` reaches its sign bit. */
struct nan_probe {
    uint64_t magnitude;  /* all bits but the sign */
    uint64_t excess;     /* `magnitude` less the bits of infinity */
    uint64_t found;      /* not 0 once a NaN was seen; threads may share it */
};

static inline __attribute__((always_inline))
void probe_words(struct nan_probe *probe, const uint8_t *data, int64_t nbytes)
{
    const uint64_t magnitude = probe->magnitude, excess = probe->excess;
    uint64_t seen[32] = {0}, word;  /* so many sums do not wait for each other */
    for (; nbytes >= 256; data += 256, nbytes -= 256)
        for (int k = 0; k < 32; k++) {
            memcpy(&word, data + 8 * k, 8);
            seen[k] |= (word & magnitude) + excess;
        }
    for (; nbytes > 0; data += 8, nbytes -= 8) {
        word = 0;
        memcpy(&word, data, (size_t)(nbytes < 8 ? nbytes : 8));
        seen[0] |= (word & magnitude) + excess;
    }
    word = 0;
    for (int k = 0; k < 32; k++) word |= seen[k];
    if (word & ~magnitude) __atomic_store_n(&probe->found, 1, __ATOMIC_RELAXED);
}

#if defined(__x86_64__)
__attribute__((target("avx512f")))
static void probe_avx512(struct nan_probe *probe, const uint8_t *data, int64_t nbytes)
{
    probe_words(probe, data, nbytes);
}

__attribute__((target("avx2")))
static void probe_avx2(struct nan_probe *probe, const uint8_t *data, int64_t nbytes)
{
    probe_words(probe, data, nbytes);
}
#endif

/* Sets probe->found if the whole elements at `data` hold a NaN. */
void mt_probe(struct nan_probe *probe, const void *data, int64_t nbytes)
{
#if defined(__x86_64__)
    if (__builtin_cpu_supports("avx512f")) probe_avx512(probe, data, nbytes);
    else if (__builtin_cpu_supports("avx2")) probe_avx2(probe, data, nbytes);
    else
#endif
        probe_words(probe, data, nbytes);
}

/* Puts the CRC32 of the k-th `block` bytes of data into sums[k], the last of which may be shorter;
 * copies the data to `copy` and searches it with `probe`, unless these are NULL. */
void mt_sums(const void *data, int64_t nbytes, int64_t block, uint32_t *sums, void *copy,
             struct nan_probe *probe)
{
    way *const sum = fastest();
    for (int64_t start = 0; start < nbytes; start += block) {
        int64_t end = nbytes - start < block ? nbytes : start + block;
        uint32_t crc = ~0u;
        for (int64_t at = start; at < end; at += PIECE) {
            const uint8_t *piece = (const uint8_t *)data + at;
            int64_t length = end - at < PIECE ? end - at : PIECE;
            if (copy) memcpy((uint8_t *)copy + at, piece, (size_t)length);
            crc = sum(crc, piece, length);
            if (probe) mt_probe(probe, piece, length);
        }
        sums[start / block] = ~crc;
    }
}

/* Does what mt_sums does with the nbytes of an open file from `offset` on. Each piece is read into
 * the same `room` bytes at `scratch`, and summed while it is in cache. Returns the bytes that were
 * read, fewer than nbytes where the file ends; -errno if it cannot be read. */
int64_t mt_sums_of_file(int descriptor, int64_t offset, int64_t nbytes, int64_t block,
                        uint32_t *sums, void *scratch, int64_t room, struct nan_probe *probe)
{
    way *const sum = fastest();
    uint32_t crc = ~0u;
    for (int64_t at = 0; at < nbytes;) {
        int64_t end = at - at % block + block;  /* of this block */
        if (end > nbytes) end = nbytes;
        int64_t length = end - at < room ? end - at : room;
        for (int64_t filled = 0; filled < length;) {  /* a short read may end within an element */
            ssize_t got = pread(descriptor, (uint8_t *)scratch + filled, (size_t)(length - filled),
                                (off_t)(offset + at + filled));
            if (got < 0 && errno == EINTR) continue;
            if (got < 0) return -errno;
            if (got == 0) return at + filled;
            filled += got;
        }
        crc = sum(crc, scratch, length);
        if (probe) mt_probe(probe, scratch, length);
        at += length;
        if (at == end) {
            sums[(at - 1) / block] = ~crc;
            crc = ~0u;
        }
    }
    return nbytes;
}

/* Copies past the cache, which would read the target only to overwrite it: a third of the traffic.
 * For what is larger than a cache and not used soon. */
void mt_copy(void *target, const void *source, int64_t nbytes)
{
    uint8_t *to = target;
    const uint8_t *from = source;
#if defined(__x86_64__)
    int64_t head = -(uintptr_t)to & 63;
    if (head > nbytes) head = nbytes;
    memcpy(to, from, (size_t)head);
    to += head, from += head, nbytes -= head;
    for (; nbytes >= 64; to += 64, from += 64, nbytes -= 64)
        for (int k = 0; k < 4; k++)
            _mm_stream_si128((__m128i *)to + k, _mm_loadu_si128((const __m128i *)from + k));
    _mm_sfence();
#endif
    memcpy(to, from, (size_t)nbytes);
}
