/* Calls all of native/bulk.c at every edge, in memory that ends where the bytes end: what reads or
 * writes beyond is a report of the sanitizers it is compiled with. Checksums are compared with a CRC
 * made bit by bit. An argument makes one of the calls wrong: the sanitizers must then complain. */
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

int64_t mt_crc32_ways(void);
uint32_t mt_crc32_by(int64_t number, uint32_t crc, const void *data, int64_t nbytes);
void mt_sums(const void *data, int64_t nbytes, int64_t block, uint32_t *sums, void *copy,
             uint64_t *probe);
int64_t mt_sums_of_file(int descriptor, int64_t offset, int64_t nbytes, int64_t block,
                        uint32_t *sums, void *scratch, int64_t room, uint64_t *probe);
void mt_copy(void *target, const void *source, int64_t nbytes);

static long checked;
static uint64_t probe[3] = {0x7fff7fff7fff7fff, 0x007f007f007f007f, 0};  /* for bfloat16 */

static void check(int holds, const char *what, long nbytes)
{
    checked++;
    if (!holds) { printf("%s of %ld bytes is wrong\n", what, nbytes); exit(1); }
}

static uint32_t oracle(const uint8_t *data, int64_t nbytes)
{
    uint32_t crc = ~0u;
    for (int64_t at = 0; at < nbytes; at++) {
        crc ^= data[at];
        for (int bit = 0; bit < 8; bit++) crc = crc >> 1 ^ (crc & 1 ? 0xedb88320u : 0);
    }
    return ~crc;
}

/* Returns `nbytes` of memory that begin `skew` bytes after what malloc gives, and end with it. */
static uint8_t *memory(int64_t nbytes, int skew, uint8_t **whole)
{
    *whole = malloc((size_t)(nbytes + skew + !(nbytes + skew)));
    for (int64_t at = 0; at < nbytes; at++) (*whole)[skew + at] = (uint8_t)(at * 31 + at / 7);
    return *whole + skew;
}

static void try(int64_t nbytes, int skew, int64_t block, int file)
{
    int64_t count = (nbytes + block - 1) / block;
    uint32_t *sums = malloc((size_t)(4 * count + !count));
    uint8_t *whole, *room, *target, *data = memory(nbytes, skew, &whole);
    target = memory(nbytes, 63 - skew, &room);

    for (int64_t way = 0; way < mt_crc32_ways(); way++)
        check(mt_crc32_by(way, 0, data, nbytes) == oracle(data, nbytes), "a way", nbytes);
    memset(target, 0, (size_t)nbytes);
    mt_sums(data, nbytes, block, sums, target, probe);
    check(!memcmp(target, data, (size_t)nbytes), "the copy beside sums", nbytes);
    for (int64_t k = 0; k < count; k++) {
        int64_t length = nbytes - k * block < block ? nbytes - k * block : block;
        check(sums[k] == oracle(data + k * block, length), "a sum", length);
    }
    memset(target, 0, (size_t)nbytes);
    mt_copy(target, data, nbytes);
    check(!memcmp(target, data, (size_t)nbytes), "a copy", nbytes);

    check(pwrite(file, data, (size_t)nbytes, 5) == nbytes && !ftruncate(file, nbytes + 5), "a file",
          nbytes);
    for (int64_t size = 64; size <= 4096; size *= 8) {
        uint8_t *scratch = malloc((size_t)size);
        memset(sums, 0, (size_t)(4 * count));
        check(mt_sums_of_file(file, 5, nbytes, block, sums, scratch, size, probe) == nbytes,
              "it", nbytes);
        for (int64_t k = 0; k < count; k++) {
            int64_t length = nbytes - k * block < block ? nbytes - k * block : block;
            check(sums[k] == oracle(data + k * block, length), "a sum of a file", length);
        }
        check(mt_sums_of_file(file, 6, nbytes, block, sums, scratch, size, NULL) < nbytes || !nbytes,
              "the end", nbytes);
        free(scratch);
    }
    free(whole), free(room), free(sums);
}

int main(int argc, char **argv)
{
    FILE *file = tmpfile();
    uint8_t *whole, *data = memory(100, 0, &whole);
    uint32_t *sum = malloc(sizeof *sum);
    static const uint8_t longer[200];
    if (argc > 1 && !strcmp(argv[1], "read")) mt_sums(data, 101, 256, sum, NULL, NULL);
    if (argc > 1 && !strcmp(argv[1], "write")) mt_copy(data, longer, 101);
    if (argc > 1 && !strcmp(argv[1], "sums")) mt_sums(data, 100, 50, sum, NULL, NULL);
    free(whole), free(sum);
    for (int64_t nbytes = 0; nbytes < 1100; nbytes += nbytes < 150 ? 1 : 37)
        for (int skew = 0; skew < 64; skew += 9) {
            try(nbytes, skew, 256, fileno(file));
            try(nbytes, skew, 100, fileno(file));
        }
    try(100003, 3, 65536, fileno(file));
    fclose(file);
    printf("checked %ld\n", checked);
    return 0;
}
