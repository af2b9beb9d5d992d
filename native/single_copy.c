/* Lets the kernel copy blocks from the peers' ordinary memory (CMA), where the slots copy twice.
 *
 * The caller has set `buffer` and `nbytes` of every peer: where that rank's block for this one lies
 * in its own process. If ptrace is restricted on any rank, all use the slots from then on.
 *
 * It pays on Intel's processors, where a line from another core is as slow as from memory, and
 * among more ranks, whose strips in a slot are short. For two ranks on AMD's, the slots take a
 * tenth less time: the kernel pins each page, and a slot stays in cache. */
#include "exchange.h"

#include <sys/uio.h>

#define PIECE (4 << 20) /* bytes of all blocks that one step copies; then other runs advance */

int mt_single_copy = 1;

/* Copy `nbytes` at offset `at` of rank j's block; return whether that worked. */
static int read_peer(struct exchange *x, int64_t j, int64_t at, int64_t nbytes)
{
#ifdef __linux__
    struct rank_head *peer = x->slots->heads + j;
    struct iovec to = {target_of(x, j) + at, nbytes};
    struct iovec from = {x->slots->peers[j].buffer + at, nbytes};
    int copied = process_vm_readv((pid_t)peer->process.value, &to, 1, &from, 1, 0) == nbytes;
    atomic_thread_fence(memory_order_acquire);
    return copied && !peer->offer.withdrawn;
#else
    (void)x, (void)j, (void)at, (void)nbytes;
    return 0;
#endif
}

/* Copy piece x->piece of every block. Return non-zero if more remains. */
static int copy_piece(struct exchange *x)
{
    struct mt_slots *s = x->slots;
    struct offer *own = &s->heads[s->rank].offer;
    int64_t width = PIECE / s->size / LINE * LINE, at = x->piece++ * width, more = 0;
    if (!mt_single_copy) own->cannot_read = 1;
    for (int64_t i = 1; i <= s->size && !own->cannot_read; i++) {
        int64_t j = (s->rank + i) % s->size, left = s->peers[j].nbytes - at;
        if (left <= 0) continue;
        more |= left > width;
        if (j == s->rank)
            copy(x, target_of(x, j) + at, source_of(x, j) + at, least(width, left));
        else if (!read_peer(x, j, at, least(width, left)))
            own->cannot_read = 1;
    }
    return more && !own->cannot_read;
}

static int single_copy_step(struct exchange *x)
{
    struct mt_slots *s = x->slots;
    if (x->stage == OFFERED) {
        if (!copy_piece(x)) enter(x, FINISHED);
        return 1;
    }
    if (!all_entered(x)) return 0;
    for (int64_t j = 0; j < s->size; j++) s->no_single_copy |= s->heads[j].offer.cannot_read;
    return s->no_single_copy ? use_slots(x) : skip_slots(x);
}

void mt_begin_single_copy(struct exchange *x)
{
    x->stage = OFFERED;
    x->step = single_copy_step;
}
