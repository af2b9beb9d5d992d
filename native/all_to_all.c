/* The all-to-all among the ranks of one node. Its blocks may differ in length.
 *
 * Each rank first publishes a header with the lengths of its blocks. Short blocks follow the header
 * in the same slot, so a short all-to-all takes one step. From the headers, all ranks decide alike:
 *
 *     the types or lengths do not agree   nothing more is copied, and the table says why
 *     some block is long                  the kernel copies each block once (single_copy.c)
 *     otherwise, or if that is refused    the blocks pass through the slots, a strip at a time */
#include "exchange.h"

struct header {
    int64_t dtype;
    uint64_t balance; /* a hash of what it sends, less that of what it expects: the sum is zero */
    int64_t longest;  /* bytes of its longest block; 0 if its blocks follow the header */
    struct block {
        int64_t place; /* of the block for this peer: an address, or an offset from the header */
        int64_t sent, received;
    } blocks[];
};

static struct header *header_of(const struct mt_slots *s, int64_t rank)
{
    return (struct header *)(void *)brief(s, rank, s->brief)->data;
}

/* Return a hash of one block's description (the finalizer of SplitMix64). */
static uint64_t hash(int64_t sender, int64_t receiver, int64_t nbytes)
{
    uint64_t z = (uint64_t)nbytes << 16 | (uint64_t)sender << 8 | (uint64_t)receiver;
    z = (z ^ z >> 30) * 0xbf58476d1ce4e5b9u;
    z = (z ^ z >> 27) * 0x94d049bb133111ebu;
    return z ^ z >> 31;
}

static void publish_header(struct exchange *x)
{
    struct mt_slots *s = x->slots;
    struct header *own = header_of(s, s->rank);
    const int64_t *sent = x->table + MT_SENT * s->size;
    const int64_t *received = x->table + MT_RECEIVED * s->size;
    int64_t offset = (char *)(own->blocks + s->size) - (char *)own, others = 0, longest = 0;
    uint64_t balance = 0;
    for (int64_t j = 0; j < s->size; j++) {
        balance += hash(s->rank, j, sent[j]) - hash(j, s->rank, received[j]);
        if (sent[j] > longest) longest = sent[j];
        if (j != s->rank) others += sent[j];
    }
    int fits = offset + others <= SHORT && longest <= SHORT;
    for (int64_t j = 0; j < s->size; j++) {
        own->blocks[j] = (struct block){fits ? offset : (intptr_t)source_of(x, j), sent[j],
                                        received[j]};
        if (!fits || j == s->rank) continue;
        copy(x, (char *)own + offset, source_of(x, j), sent[j]);
        offset += sent[j];
    }
    own->dtype = x->what->dtype;
    own->balance = balance;
    own->longest = fits ? 0 : longest;
    publish(x, &brief(s, s->rank, s->brief)->counter, s->brief + 1);
}

/* Write the first disagreement into the table. All ranks find the same. */
static void report_mismatch(struct exchange *x)
{
    struct mt_slots *s = x->slots;
    struct mt_mismatch *report = (struct mt_mismatch *)(x->table + MT_MISMATCH * s->size);
    int64_t dtype = header_of(s, 0)->dtype;
    for (int64_t j = 1; j < s->size; j++)
        if (header_of(s, j)->dtype != dtype) {
            *report = (struct mt_mismatch){MT_OTHER_DTYPE, 0, j, dtype, header_of(s, j)->dtype};
            return;
        }
    for (int64_t to = 0; to < s->size; to++)
        for (int64_t from = 0; from < s->size; from++) {
            int64_t sent = header_of(s, from)->blocks[to].sent;
            int64_t received = header_of(s, to)->blocks[from].received;
            if (sent == received) continue;
            *report = (struct mt_mismatch){MT_OTHER_LENGTH, from, to, sent, received};
            return;
        }
}

static int headers_agree(const struct exchange *x)
{
    uint64_t balance = 0;
    for (int64_t j = 0; j < x->slots->size; j++) {
        const struct header *header = header_of(x->slots, j);
        if (header->dtype != x->what->dtype) return 0;
        balance += header->balance;
    }
    return !balance;
}

/* Take the blocks that came with the headers, and note the others in `peers`. Return the bytes of
 * the longest block that any rank has yet to send. */
static int64_t read_headers(struct exchange *x)
{
    struct mt_slots *s = x->slots;
    int64_t longest = 0;
    for (int64_t j = 0; j < s->size; j++) {
        const struct header *header = header_of(s, j);
        const struct block *block = header->blocks + s->rank;
        s->peers[j].buffer = (char *)(intptr_t)block->place;
        s->peers[j].nbytes = header->longest ? block->sent : 0;
        if (header->longest > longest) longest = header->longest;
        if (header->longest) continue;
        const char *source = j == s->rank ? source_of(x, j) : (const char *)header + block->place;
        copy(x, target_of(x, j), source, block->sent);
    }
    x->has_sent = !header_of(s, s->rank)->longest;
    return longest;
}

int mt_all_to_all_step(struct exchange *x)
{
    struct mt_slots *s = x->slots;
    if (x->phase == GIVE) {
        publish_header(x);
        x->phase = FOLD;
    }
    for (; x->peer < s->size; x->peer++)
        if (!given(x, &brief(s, x->peer, s->brief)->counter, s->brief + 1)) return 0;
    int64_t longest = 0, width = strip_width(s);
    if (headers_agree(x))
        longest = read_headers(x);
    else
        report_mismatch(x);
    s->brief++;
    x->phase = GIVE;
    x->peer = 0;
    x->k = !longest;
    x->chunks = (longest + width - 1) / width;
    x->step = x->slots_step = mt_all_to_all_strips_step;
    if (longest >= SINGLE_COPY && !s->no_single_copy) {
        s->offers++;
        mt_begin_single_copy(x);
    }
    return 1;
}

static int64_t strip_length(int64_t nbytes, int64_t at, int64_t width)
{
    return nbytes < at ? 0 : least(width, nbytes - at);
}

int mt_all_to_all_strips_step(struct exchange *x)
{
    struct mt_slots *s = x->slots;
    uint64_t k = s->seen + (uint64_t)x->k;
    int64_t width = strip_width(s), at = x->k * width;
    const int64_t *sent = x->table + MT_SENT * s->size;
    if (x->phase == GIVE) {
        for (int64_t j = 0; j < s->size && !x->has_sent; j++)
            if (j != s->rank)
                copy_lines(x, s->peers[j].distance.far, give(s, s->rank, k) + j * width,
                           source_of(x, j) + at, strip_length(sent[j], at, width));
        publish(x, &s->heads[s->rank].given, k + 1);
        x->phase = TAKE;
    }
    for (; x->peer < s->size; x->peer++) {
        int64_t j = (s->rank + x->peer) % s->size;
        if (!given(x, &s->heads[j].given, k + 1)) return 0;
        const char *source = j == s->rank ? source_of(x, j) + at : give(s, j, k) + s->rank * width;
        copy_result(x, target_of(x, j) + at, source,
                       strip_length(s->peers[j].nbytes, at, width));
    }
    return next_chunk(x);
}
