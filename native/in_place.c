/* Collectives in place, on buffers that all ranks of a node map (regions.h).
 *
 * Each rank passes three stages, and waits for all others after each:
 *
 *     OFFERED    it has published where its buffer lies
 *     MAPPED     it has mapped the others' buffers, or published why it cannot
 *     FINISHED   it has done its share, and touches no other rank's buffer any more
 *
 * A rank's share of an all-reduce is one range of all buffers, which it reduces and writes to all.
 * In a reduce-scatter it reduces its chunk, and in an all-gather it copies the others' chunks.
 *
 * If a rank's buffer is ordinary memory, or a mapping fails, all ranks use the slots. A rank with
 * ordinary memory knows that at once, so it does not wait. Both ways give the same bits.
 *
 * The exception is a large all-gather of two ranks, in which the slots double the bytes copied.
 * There the kernel copies from the peer's ordinary memory: see single_copy.c. */
#include "exchange.h"

#include <errno.h>
#include <stdio.h>
#include <string.h>

#define PIECE (1 << 20) /* bytes of all buffers that one step handles; then other runs advance */

/* ---- a rank's share -------------------------------------------------------------------------- */

/* All-reduce the bytes from `at` to `end`. As in the slots, each sum begins with the rank that
 * would have reduced the element there. */
static void all_reduce(struct exchange *x, int64_t at, int64_t end)
{
    struct mt_slots *s = x->slots;
    int64_t nbytes = x->what->count * x->what->itemsize;
    for (int64_t chunk = at - at % s->chunk; at < end; chunk += s->chunk) {
        int64_t length = least(s->chunk, nbytes - chunk);
        for (int64_t j = 0; j < s->size && at < end; j++) {
            int64_t until = least(end, chunk + part_at(s, length, j + 1));
            if (at >= until) continue;
            mt_reduce(x, j, at, until);
            at = until;
        }
    }
}

/* Do piece x->piece of this rank's share. Return non-zero if more remains. */
static int do_piece(struct exchange *x)
{
    struct mt_slots *s = x->slots;
    int64_t width = PIECE / s->size / LINE * LINE, done = x->piece++ * width;
    int64_t nbytes = x->what->count * x->what->itemsize, at, left = 0;
    if (x->what->collective == MT_ALL_REDUCE) {
        at = part_at(s, nbytes, s->rank) + done;
        left = part_at(s, nbytes, s->rank + 1) - at;
        all_reduce(x, at, at + least(width, left));
    } else if (x->what->collective == MT_REDUCE_SCATTER) {
        at = target_of(x, s->rank) - x->run.buffer;
        left = chunk_nbytes(x, s->rank) - done;
        mt_reduce(x, s->rank, at + done, at + done + least(width, left));
    } else {
        for (int64_t i = 1; i < s->size; i++) {
            int64_t j = (s->rank + i) % s->size, length = chunk_nbytes(x, j) - done;
            if (length <= 0) continue;
            at = target_of(x, j) - x->run.buffer + done;
            copy_result(x, x->run.buffer + at, s->peers[j].buffer + at, least(width, length));
            if (length > left) left = length;
        }
    }
    return left > width;
}

/* ---- the stages ------------------------------------------------------------------------------ */

/* Return whether all ranks offer a region for the same call. The slots report different calls. */
static int all_offer_regions(const struct exchange *x)
{
    for (int64_t j = 0; j < x->slots->size; j++) {
        const struct offer *offer = &x->slots->heads[j].offer;
        if (!offer->location.nbytes || offer->call != x->call) return 0;
    }
    return 1;
}

/* Return zero, or the errno of a mapping that failed. */
static int map_buffers(struct exchange *x)
{
    struct mt_slots *s = x->slots;
    for (int64_t j = 0; j < s->size; j++) {
        s->peers[j].buffer = j == s->rank ? x->run.buffer
                                          : mt_region_map(&s->heads[j].offer.location);
        if (!s->peers[j].buffer) return errno;
    }
    return 0;
}

/* Return whether all ranks have mapped all buffers. If not, they do not try again. */
static int all_mapped(struct mt_slots *s)
{
    static atomic_flag noted = ATOMIC_FLAG_INIT;
    for (int64_t j = 0; j < s->size && !s->map_error; j++) s->map_error = s->heads[j].offer.error;
    if (s->map_error && s->rank == 0 && !atomic_flag_test_and_set(&noted))
        fprintf(stderr, "mpitrain: collectives within a node copy their data: the ranks cannot map "
                "each other's buffers through /proc (%s); run them in one container, or set "
                "MPITRAIN_MAPPED_BUFFERS=0 to hide this note\n", strerror(s->map_error));
    return !s->map_error;
}

/* Return zero, and change nothing, if another thread has abandoned the slots. */
static int change_access(struct mt_slots *s, int from, int to)
{
    return atomic_compare_exchange_strong(&s->access, &from, to);
}

void mt_slots_abandon(struct mt_slots *s)
{
    atomic_store(&s->heads[s->rank].offer.withdrawn, 1);
    if (atomic_exchange(&s->access, ABANDONED) == OPEN)
        mt_region_detach(s->exposed, s->exposed_nbytes);
}

static int suits_single_copy(const struct exchange *x)
{
    return x->what->collective == MT_ALL_GATHER && x->slots->size == 2
           && x->nbytes >= SINGLE_COPY && !x->slots->no_single_copy;
}

static int gather_by_single_copy(struct exchange *x)
{
    struct mt_slots *s = x->slots;
    for (int64_t j = 0; j < s->size; j++) {
        s->peers[j].buffer = s->heads[j].offer.address;
        s->peers[j].nbytes = chunk_nbytes(x, j);
    }
    mt_begin_single_copy(x);
    return x->step(x);
}

int mt_in_place_step(struct exchange *x)
{
    struct mt_slots *s = x->slots;
    struct offer *own = &s->heads[s->rank].offer;
    if (x->stage == STARTED) {
        if (s->map_error) return use_slots(x);
        s->exposed = x->run.buffer;
        s->exposed_nbytes = x->nbytes;
        own->location.nbytes = 0; /* a short exchange must not wait here: see Exchange.rests */
        if (!x->table && x->nbytes > SHORT) own->location = mt_region_locate(s->exposed, x->nbytes);
        own->call = x->call;
        if (suits_single_copy(x)) own->address = source_of(x, s->rank);
        s->offers++;
        enter(x, OFFERED);
        if (!own->location.nbytes && !suits_single_copy(x)) return use_slots(x);
    }
    if (x->stage == OFFERED) {
        if (!all_entered(x)) return 0;
        if (!all_offer_regions(x)) {
            if (!suits_single_copy(x) || s->heads[1 - s->rank].offer.call != x->call)
                return use_slots(x);
            return gather_by_single_copy(x);
        }
        if (!change_access(s, CLOSED, OPEN)) return 0;
        own->error = map_buffers(x);
        enter(x, MAPPED);
    }
    if (x->stage == MAPPED) {
        if (!all_entered(x)) return 0;
        if (!x->piece && !all_mapped(s)) return change_access(s, OPEN, CLOSED) && use_slots(x);
        if (!do_piece(x)) enter(x, FINISHED);
        return 1;
    }
    return all_entered(x) && change_access(s, OPEN, CLOSED) && skip_slots(x);
}
