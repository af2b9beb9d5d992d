/* The exchanges through shared slots. See slots.h.
 *
 * Memory traffic is the bound of a long message: every byte of the private buffer is read once and
 * written once, everything between stays in cache. The buffer is cut into chunks; each rank has two
 * slots, used in turn, for what it gives, and all share two for what they have reduced:
 *
 *     chunk k     my slot k%2 <- the other ranks' parts of my buffer            `given` = k + 1
 *                 fold my part of all slots into my buffer, and into the result `done` = k + 1
 *     chunk k+1   the others' results of chunk k -> my buffer
 *
 * Of two ranks, each writes its result into the other's slot instead: it has just read those cache
 * lines, so they change cores only twice. With more ranks the further copies cost more than that.
 * Two slots are enough, for no chunk ends before all have given theirs: who gives chunk k+2, into
 * the slot of chunk k, has seen everybody give k+1, and so be through with k. The other
 * exchanges do without results. Counters only grow; nothing is agreed between exchanges.
 * On a Zen 3 the slots beat streaming stores and the kernel's copies (CMA) from 64 KiB to 64 MiB.
 * Short messages take one step: everybody gives, then everybody folds everything.
 */
#include "exchange.h"

#include <errno.h>
#include <signal.h>
#include <stdlib.h>
#include <unistd.h>

int64_t mt_slots_nbytes(int64_t size, int64_t chunk)
{
    int64_t fixed = sizeof(struct rank_head) + 2 * sizeof(struct brief);
    return size * (fixed + 2 * chunk) + 2 * chunk;
}

/* ---- the run --------------------------------------------------------------------------------- */

/* Blame the awaited peer if its process is gone: nobody else would say so. */
static void check_peer(struct exchange *x)
{
    struct mt_slots *s = x->slots;
    double now = x->run.engine->now;
    if (!x->checked) x->checked = now;
    if (now - x->checked < CHECK) return;
    x->checked = now;
    for (int64_t j = 0; j < s->size; j++) {
        int64_t process = (int64_t)atomic_load(&s->heads[j].process.value);
        if (process && kill((pid_t)process, 0) && errno == ESRCH) {
            x->run.seen.error = MT_GONE;
            atomic_store_explicit(&x->run.seen.peer, j, memory_order_relaxed);
            mt_end(&x->run, MT_FAILED);
            return;
        }
    }
}

/* Let the others measure how far this rank is, and measure one of them. */
static void measure(struct mt_slots *s)
{
    if (!mt_streaming_pays()) return;
    _Atomic uint64_t *mine = &s->heads[s->rank].line.value;
    atomic_store_explicit(mine, atomic_load_explicit(mine, memory_order_relaxed) + 1,
                          memory_order_relaxed);
    s->next = (s->next + 1) % s->size;
    if (s->next == s->rank) s->next = (s->next + 1) % s->size;
    struct mt_distance *distance = &s->peers[s->next].distance;
    s->n_far -= distance->far;
    s->n_far += mt_measure(distance, &s->heads[s->next].line.value, s->memory);
}

static int advance(struct run *run)
{
    struct exchange *x = (struct exchange *)run;
    struct mt_slots *s = x->slots;
    if (s->serving != x->ticket) return 0;
    if (!x->step(x)) {
        int64_t j = x->phase == TAKE ? (s->rank + x->peer) % s->size : x->peer;
        atomic_store_explicit(&run->seen.peer, j % s->size, memory_order_relaxed);
        if (run->seen.state == MT_ACTIVE) check_peer(x);
        return run->seen.state != MT_ACTIVE;
    }
    x->checked = 0;
    int streams = x->step == mt_reduce_scatter_step || x->step == mt_gather_step
                  || x->step == mt_all_to_all_strips_step
                  || (x->step == mt_all_reduce_step && s->size > 2);
    if (streams && !run->brief) measure(s);
    atomic_store_explicit(&run->seen.round, x->k, memory_order_relaxed);
    if (x->k > x->chunks) {
        s->seen += (uint64_t)x->chunks;
        s->serving++;
        atomic_store_explicit(&run->seen.peer, -1, memory_order_relaxed);
        mt_end(run, MT_DONE);
    }
    return 1;
}

static uint64_t mixed(uint64_t value, const int64_t *parts, int64_t n)
{
    for (int64_t i = 0; i < n; i++) value = (value ^ (uint64_t)parts[i]) * 1099511628211u;
    return value;
}

/* Return a digest of what all `size` ranks of an exchange must have in common. */
static uint64_t digest(const struct mt_exchange *what, int64_t size)
{
    if (what->collective == MT_ALL_TO_ALL) return MT_ALL_TO_ALL; /* its headers compare the rest */
    const int64_t parts[] = {what->collective, what->dtype, what->op, what->count, what->root,
                             what->prescale};
    uint64_t value = mixed(1469598103934665603u, parts, sizeof parts / sizeof *parts);
    return what->bounds ? mixed(value, what->bounds, size + 1) : value;
}

/* Set the steps of the exchange, and how many chunks it takes. */
static void choose(struct exchange *x)
{
    struct mt_slots *s = x->slots;
    const struct mt_exchange *what = x->what;
    int64_t nbytes = what->count * what->itemsize, longest = 0;
    x->nbytes = nbytes;
    x->touched = x->table ? nbytes + nbytes / s->size : nbytes;
    if (what->collective == MT_ALL_TO_ALL) {
        x->nbytes = 0;
        for (int64_t j = 0; j < s->size; j++) x->nbytes += x->table[MT_RECEIVED * s->size + j];
        x->touched = 2 * x->nbytes;
        x->step = mt_all_to_all_step;
        return;
    }
    if (what->collective == MT_ALL_REDUCE) {
        int is_brief = nbytes <= SHORT && nbytes * s->size <= BRIEFS;
        x->step = is_brief ? mt_brief_all_reduce_step : mt_all_reduce_step;
        x->chunks = is_brief ? 0 : (nbytes + s->chunk - 1) / s->chunk;
        return;
    }
    for (int64_t j = 0; j < s->size; j++) {
        int64_t length = chunk_nbytes(x, j);
        if (length > longest) longest = length;
    }
    int64_t width = what->collective == MT_REDUCE_SCATTER ? strip_width(s) : s->chunk;
    x->step = what->collective == MT_REDUCE_SCATTER ? mt_reduce_scatter_step : mt_gather_step;
    x->chunks = longest ? (longest + width - 1) / width : 1;
}

struct mt_run *mt_slots_start(struct mt_engine *engine, struct mt_slots *slots,
                              const struct mt_exchange *exchange, void *buffer)
{
    struct run *run = mt_new_run(engine, sizeof(struct exchange), 0, slots->size);
    if (!run) return NULL;
    struct exchange *x = (struct exchange *)run;
    x->slots = slots;
    x->what = exchange;
    x->table = exchange->out_of_place ? buffer : NULL;
    x->ticket = slots->tickets++;
    x->call = digest(exchange, slots->size);
    choose(x);
    if (x->chunks) {
        x->slots_step = x->step;
        x->step = mt_in_place_step;
    }
    run->buffer = buffer;
    run->brief = x->nbytes <= SHORT;
    run->advance = advance;
    if (exchange->tree && x->step == mt_brief_all_reduce_step) {
        run->scratch = mt_scratch_take(&engine->scratch, slots->size * SHORT);
        if (!run->scratch) {
            free(run);
            return NULL;
        }
    }
    engine->active[engine->n_active++] = run;
    return &run->seen;
}

struct mt_slots *mt_slots_open(void *memory, int64_t rank, int64_t size, int64_t chunk,
                               int single_copy)
{
    struct mt_slots *slots = calloc(1, sizeof *slots + (size_t)size * sizeof *slots->peers);
    if (!slots) return NULL;
    slots->heads = memory;
    slots->briefs = (struct brief *)(slots->heads + size);
    slots->gives = (char *)(slots->briefs + 2 * size);
    slots->results = slots->gives + size * 2 * chunk;
    slots->rank = rank;
    slots->size = size;
    slots->chunk = chunk;
    slots->no_single_copy = !single_copy;
    slots->memory = mt_ticks_of_memory(&slots->heads[rank].line.value);
    atomic_store(&slots->heads[rank].process.value, (uint64_t)getpid());
    return slots;
}

int64_t mt_slots_in_place(const struct mt_slots *slots)
{
    return (int64_t)slots->in_place;
}

void mt_slots_close(struct mt_slots *slots)
{
    free(slots);
}
