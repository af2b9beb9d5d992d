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
 * There the kernel copies from the peer's ordinary memory (CMA), unless ptrace is restricted. */
#include "exchange.h"

#include <errno.h>
#include <stdio.h>
#include <string.h>
#include <sys/uio.h>

#define PIECE (1 << 20) /* bytes of all buffers that one step handles; then other runs advance */
#define READ (4 << 20) /* the same for a single copy */
#define SINGLE_COPY (64 << 10) /* bytes from which an all-gather is worth system calls */

int mt_single_copy = 1;

static void enter(struct exchange *x, enum stage stage)
{
    struct mt_slots *s = x->slots;
    x->stage = stage;
    x->peer = 0;
    atomic_store_explicit(&s->heads[s->rank].offer.stage, s->offers * STAGES + stage,
                          memory_order_release);
}

/* Return whether all ranks have reached this rank's stage; if not, x->peer has not. */
static int all_entered(struct exchange *x)
{
    struct mt_slots *s = x->slots;
    for (; x->peer < s->size; x->peer++)
        if (atomic_load_explicit(&s->heads[x->peer].offer.stage, memory_order_acquire)
            < s->offers * STAGES + x->stage)
            return 0;
    return 1;
}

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
        left = mt_chunk_of(x, s->rank, &at) - done;
        mt_reduce(x, s->rank, at + done, at + done + least(width, left));
    } else {
        for (int64_t i = 1; i < s->size; i++) {
            int64_t j = (s->rank + i) % s->size, length = mt_chunk_of(x, j, &at) - done;
            if (length <= 0) continue;
            mt_gather_copy(x, at + done, s->peers[j].buffer + at + done, least(width, length));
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

static int use_slots(struct exchange *x)
{
    x->step = x->slots_step;
    x->peer = 0;
    return x->step(x);
}

static int finish(struct exchange *x)
{
    x->slots->in_place++;
    x->chunks = 0; /* none went through the slots */
    x->k = 1;
    return 1;
}

static int suits_single_copy(const struct exchange *x)
{
    return x->what->collective == MT_ALL_GATHER && x->slots->size == 2
           && x->what->count * x->what->itemsize >= SINGLE_COPY && !x->slots->no_single_copy;
}

/* Copy `nbytes` at offset `at` of the peer's buffer to this rank's; return whether that worked. */
static int read_peer(struct exchange *x, struct rank_head *peer, int64_t at, int64_t nbytes)
{
#ifdef __linux__
    struct iovec to = {x->run.buffer + at, nbytes}, from = {peer->offer.address + at, nbytes};
    return process_vm_readv((pid_t)peer->process.value, &to, 1, &from, 1, 0) == nbytes;
#else
    (void)x, (void)peer, (void)at, (void)nbytes;
    return 0;
#endif
}

static int single_copy_step(struct exchange *x)
{
    struct mt_slots *s = x->slots;
    struct rank_head *own = s->heads + s->rank, *peer = s->heads + 1 - s->rank;
    if (x->stage == OFFERED) {
        int64_t done = x->piece++ * READ, at, left = mt_chunk_of(x, 1 - s->rank, &at) - done;
        int copied = mt_single_copy && read_peer(x, peer, at + done, least(READ, left));
        atomic_thread_fence(memory_order_acquire);
        if (!copied || peer->offer.withdrawn) own->offer.cannot_read = 1;
        if (own->offer.cannot_read || left <= READ) enter(x, FINISHED);
        return 1;
    }
    if (!all_entered(x)) return 0;
    s->no_single_copy = own->offer.cannot_read || peer->offer.cannot_read;
    return s->no_single_copy ? use_slots(x) : finish(x);
}

int mt_in_place_step(struct exchange *x)
{
    struct mt_slots *s = x->slots;
    struct offer *own = &s->heads[s->rank].offer;
    if (x->stage == STARTED) {
        if (s->map_error) return use_slots(x);
        s->exposed = x->run.buffer;
        s->exposed_nbytes = x->what->count * x->what->itemsize;
        own->location = mt_region_locate(s->exposed, s->exposed_nbytes);
        if (x->what->output) own->location.nbytes = 0; /* no rank may write to an input */
        own->call = x->call;
        own->address = x->run.buffer;
        s->offers++;
        enter(x, OFFERED);
        if (!own->location.nbytes && !suits_single_copy(x)) return use_slots(x);
    }
    if (x->stage == OFFERED) {
        if (!all_entered(x)) return 0;
        if (!all_offer_regions(x)) {
            if (!suits_single_copy(x) || s->heads[1 - s->rank].offer.call != x->call)
                return use_slots(x);
            x->step = single_copy_step;
            return x->step(x);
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
    return all_entered(x) && change_access(s, OPEN, CLOSED) && finish(x);
}
