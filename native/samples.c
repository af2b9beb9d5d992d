/* Notices which tensors have changed, from a checksum of evenly spaced elements of each.
 *
 * It serves mpitrain/synchronizers/local_steps/sample_groups.py, twice in each local step.
 * No address is kept after a call, and no file stores a checksum.
 */
#include <stdint.h>
#include <string.h>

struct sample {
    const char *first; /* the first element */
    int64_t count;     /* of elements to read */
    int64_t stride;    /* bytes from one to the next */
    int64_t itemsize;  /* 1, 2, 4, 8 or 16 */
    uint64_t checksum; /* of the last call */
};

/* Sum the words, times their positions so that changes do not cancel. */
static inline uint64_t sum_words(const char *word, int64_t count, int64_t stride, size_t size)
{
    uint64_t sum = 0, total = 0;
    for (int64_t i = 0; i < count; i++) {
        uint64_t bits = 0;
        memcpy(&bits, word + i * stride, size);
        sum += bits;
        total += sum;
    }
    return 2 * total - sum; /* all factors are odd, so no single change is lost in an overflow */
}

static uint64_t checksum_of(const struct sample *s)
{
    switch (s->itemsize) {
    case 1: return sum_words(s->first, s->count, s->stride, 1);
    case 2: return sum_words(s->first, s->count, s->stride, 2);
    case 4: return sum_words(s->first, s->count, s->stride, 4);
    case 8: return sum_words(s->first, s->count, s->stride, 8);
    default:
        return sum_words(s->first, s->count, s->stride, 8) +
               3 * sum_words(s->first + 8, s->count, s->stride, 8);
    }
}

/* Renew each checksum. Where it has changed, set the flag in `changed`, unless that is NULL. */
void mt_compare_samples(struct sample *samples, int64_t count, uint8_t *changed)
{
    for (int64_t i = 0; i < count; i++) {
        uint64_t checksum = samples[i].count ? checksum_of(&samples[i]) : 0;
        if (changed && checksum != samples[i].checksum) changed[i] = 1;
        samples[i].checksum = checksum;
    }
}
