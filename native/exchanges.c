/* The steps of the exchanges through shared slots: how chunks move. slots.c says when, and why. */
#include "exchange.h"

/* ---- folds --------------------------------------------------------------------------------- */

/* Whether the sum itself scales the terms of a 16-bit mean. */
static int fused(const struct exchange *x)
{
    return x->what->prescale && x->what->dtype == MT_BFLOAT16 && !x->what->tree;
}

/* Otherwise each term is scaled in a pass of its own. */
static void scale(const struct exchange *x, char *at, int64_t nbytes)
{
    if (x->what->prescale && !fused(x))
        x->run.engine->folds->scalers[x->what->dtype](at, nbytes / x->what->itemsize,
                                                      (double)x->what->prescale);
}

/* Fold `nbytes` at each of run.sources into `target`, which is the source of rank `first`: in the
 * order of the other ranks, or over the tree. */
static void fold(struct exchange *x, int64_t first, char *target, int64_t nbytes)
{
    struct mt_slots *s = x->slots;
    const void **sources = x->run.sources;
    const struct mt_folds *folds = x->run.engine->folds;
    int64_t count = nbytes / x->what->itemsize, dtype = x->what->dtype, op = x->what->op;
    const int64_t *pair = x->what->tree;
    if (!pair) {
        for (int64_t j = first; j + 1 < s->size; j++) sources[j] = sources[j + 1];
        if (fused(x))
            folds->scaled_sum_bf16(target, sources, s->size - 1, count, (double)x->what->prescale);
        else
            folds->kernels[op][dtype](target, sources, s->size - 1, count, (double)s->size);
        return;
    }
    /* Each rank's part of the slots is read by this rank alone: partial sums may lie there. */
    for (int64_t i = 0; i + 1 < s->size; i++, pair += 2) {
        int64_t last = i + 2 == s->size;
        const void *from = sources[pair[1]];
        folds->kernels[last || op != MT_MEAN ? op : MT_SUM][dtype](
            (void *)(uintptr_t)sources[pair[0]], &from, 1, count, (double)s->size);
    }
    if (sources[0] != target) copy(x, target, sources[0], nbytes);
}

void mt_reduce(struct exchange *x, int64_t first, int64_t at, int64_t end)
{
    const struct mt_exchange *what = x->what;
    const struct peer *peers = x->slots->peers;
    int64_t size = x->slots->size, in_place = x->step == mt_in_place_step;
    int to_all = what->collective == MT_ALL_REDUCE && (in_place || size == 2);
    mt_pair *add_pair = x->run.engine->folds->add_pair[what->dtype];
    if (to_all && size == 2 && add_pair && (what->op == MT_SUM || what->op == MT_MEAN)
        && (fused(x) || !what->prescale)) {
        float divisor = fused(x) ? (float)what->prescale : what->op == MT_MEAN ? 2 : 1;
        add_pair(peers[first].buffer + at, peers[1 - first].buffer + at,
                 (end - at) / what->itemsize, 1 / divisor);
        return;
    }
    for (; at < end; at += STRIP) {
        int64_t strip = least(STRIP, end - at);
        for (int64_t j = 0; j < size; j++) {
            /* What lies in a slot was scaled before, while it was in its own rank's cache. */
            if (in_place) scale(x, peers[j].buffer + at, strip);
            x->run.sources[j] = peers[j].buffer + at;
        }
        fold(x, first, peers[first].buffer + at, strip);
        for (int64_t j = 0; to_all && j < size; j++)
            if (j != first) copy(x, peers[j].buffer + at, peers[first].buffer + at, strip);
    }
}

/* ---- all-reduce ---------------------------------------------------------------------------- */

int mt_all_reduce_step(struct exchange *x)
{
    struct mt_slots *s = x->slots;
    int64_t nbytes = x->what->count * x->what->itemsize;
    uint64_t k = s->seen + (uint64_t)x->k; /* chunks are numbered through all exchanges */
    int pair = s->size == 2;
    char *buffer = x->run.buffer + x->k * s->chunk;
    int64_t length = x->k < x->chunks ? least(s->chunk, nbytes - x->k * s->chunk) : 0;
    if (x->phase == GIVE) {
        if (x->k < x->chunks) {
            scale(x, buffer, length);
            for (int64_t j = 0; j < s->size; j++) {
                int64_t lo = part_at(s, length, j), hi = part_at(s, length, j + 1);
                int far = !pair && s->peers[j].distance.far;
                if (j != s->rank)
                    copy_lines(x, far, give(s, s->rank, k) + lo, buffer + lo, hi - lo);
            }
            publish(x, &s->heads[s->rank].given, k + 1);
        }
        x->phase = TAKE;
        x->peer = 1;
    }
    if (x->phase == TAKE) {
        int64_t before = least(s->chunk, nbytes - (x->k - 1) * s->chunk);
        const char *results = pair ? give(s, s->rank, k - 1) : result(s, k - 1);
        for (; x->k > 0 && x->peer < s->size; x->peer++) {
            int64_t j = (s->rank + x->peer) % s->size;
            if (!reached(&s->heads[j].done, k)) return 0;
            int64_t lo = part_at(s, before, j), hi = part_at(s, before, j + 1);
            copy(x, buffer - s->chunk + lo, results + lo, hi - lo);
        }
        x->phase = FOLD;
        x->peer = 0;
    }
    if (x->k < x->chunks) {
        for (; x->peer < s->size; x->peer++)
            if (!given(x, &s->heads[x->peer].given, k + 1)) return 0;
        for (int64_t j = 0; j < s->size; j++)
            s->peers[j].buffer = j == s->rank ? buffer : give(s, j, k);
        int64_t lo = part_at(s, length, s->rank), hi = part_at(s, length, s->rank + 1);
        if (pair) mt_reduce(x, s->rank, lo, hi);
        for (int64_t at = lo; !pair && at < hi; at += STRIP) {
            int64_t strip = least(STRIP, hi - at);
            mt_reduce(x, s->rank, at, at + strip);
            copy_lines(x, s->n_far, result(s, k) + at, buffer + at, strip);
        }
        reach(&s->heads[s->rank].done, k + 1);
    }
    x->phase = GIVE;
    x->k++;
    return 1;
}

/* Everybody gives all, then folds all: all in the same order, so that all get the same bits. */
int mt_brief_all_reduce_step(struct exchange *x)
{
    struct mt_slots *s = x->slots;
    int64_t nbytes = x->what->count * x->what->itemsize;
    char *buffer = x->run.buffer;
    if (x->phase == GIVE) {
        scale(x, buffer, nbytes);
        copy(x, brief(s, s->rank, s->brief)->data, buffer, nbytes);
        publish(x, &brief(s, s->rank, s->brief)->counter, s->brief + 1);
        x->phase = FOLD;
    }
    for (; x->peer < s->size; x->peer++)
        if (!given(x, &brief(s, x->peer, s->brief)->counter, s->brief + 1)) return 0;
    for (int64_t j = 0; j < s->size; j++) x->run.sources[j] = brief(s, j, s->brief)->data;
    if (x->what->tree) {
        /* Partial sums may not lie in slots that others read: each rank takes its own copy. */
        for (int64_t j = 0; j < s->size; j++) {
            char *own = x->run.scratch + j * SHORT;
            copy(x, own, x->run.sources[j], nbytes);
            x->run.sources[j] = own;
        }
    } else {
        copy(x, buffer, x->run.sources[0], nbytes);
    }
    fold(x, 0, buffer, nbytes);
    s->brief++;
    x->k++;
    return 1;
}

/* ---- reduce-scatter, all-gather, broadcast --------------------------------------------------- */

/* Bytes of the strip of `rank`'s chunk that is under way, if strips have `width` bytes. */
static int64_t strip_of(const struct exchange *x, int64_t rank, int64_t width)
{
    int64_t length = chunk_nbytes(x, rank) - x->k * width;
    return length < 0 ? 0 : least(width, length);
}

int mt_reduce_scatter_step(struct exchange *x)
{
    struct mt_slots *s = x->slots;
    uint64_t k = s->seen + (uint64_t)x->k;
    int64_t width = strip_width(s), at = x->k * width;
    int64_t own = strip_of(x, s->rank, width);
    /* A large output is written once, past the cache: the sum is made in this rank's own strip. */
    int streams = x->table && x->touched >= LARGE && mt_streaming_pays();
    char *output = target_of(x, s->rank) + at;
    char *target = streams ? give(s, s->rank, k) + s->rank * width : output;
    if (x->phase == GIVE) {
        for (int64_t j = 0; j < s->size; j++) {
            int64_t length = strip_of(x, j, width);
            char *slot = give(s, s->rank, k) + j * width;
            if (j == s->rank) continue;
            int rereads = x->what->prescale && !fused(x);
            copy_lines(x, s->peers[j].distance.far && !rereads, slot, source_of(x, j) + at, length);
            scale(x, slot, length);
        }
        publish(x, &s->heads[s->rank].given, k + 1);
        copy(x, target, source_of(x, s->rank) + at, own);
        scale(x, target, own);
        x->phase = FOLD;
    }
    for (; x->peer < s->size; x->peer++)
        if (!given(x, &s->heads[x->peer].given, k + 1)) return 0;
    for (int64_t j = 0; j < s->size; j++)
        x->run.sources[j] = j == s->rank ? target : give(s, j, k) + s->rank * width;
    if (own) fold(x, s->rank, target, own);
    copy_result(x, output, target, own);
    return next_chunk(x);
}

/* Everybody gives its chunk, and takes the others'; in a broadcast the root's chunk is all. */
int mt_gather_step(struct exchange *x)
{
    struct mt_slots *s = x->slots;
    uint64_t k = s->seen + (uint64_t)x->k;
    int64_t at = x->k * s->chunk;
    const char *own = source_of(x, s->rank) + at;
    if (x->phase == GIVE) {
        copy_lines(x, s->n_far, give(s, s->rank, k), own, strip_of(x, s->rank, s->chunk));
        publish(x, &s->heads[s->rank].given, k + 1);
        x->phase = TAKE;
    }
    for (; x->peer < s->size; x->peer++) {
        int64_t j = (s->rank + x->peer) % s->size;
        if (!given(x, &s->heads[j].given, k + 1)) return 0;
        copy_result(x, target_of(x, j) + at, j == s->rank ? own : give(s, j, k),
                       strip_of(x, j, s->chunk));
    }
    return next_chunk(x);
}
