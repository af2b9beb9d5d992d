/* The state machine of one run, and the loop that advances all of them. See runner.h. */
#include "runner.h"

#include "exchange.h"

#include <stdlib.h>
#include <string.h>

#define UNTIMED_POLLS 50 /* a microsecond or two */
#define MOMENT 20e-6 /* seconds: more than a short exchange takes where its peer is there */
#define BYTE_TIME 4e-10 /* seconds more for each byte of an exchange, */
#define MEDIUM (1 << 20) /* up to so many */
#define LAG 50e-6 /* seconds that the start of an asynchronous exchange waits for a peer */
#define PREEMPTED 50 /* times the shortest poll that copies: in a longer one others had the core */

typedef int post_narrow(void *, int, int, int, int, int, void *);
typedef int post_wide(void *, int, void *, int, int, void *, void *);
typedef int test_one(void *, int *, void *);
typedef int test_some(int, void *, int *, int *, void *);
typedef int count_narrow(const void *, int, int *);
typedef int count_wide(const void *, void *, int *);

static int post(const struct mt_engine *engine, mt_function *entry, void *memory, int64_t nbytes,
                int64_t peer, const struct run *run, void *request)
{
    if (engine->mpi.handle_size == sizeof(int))
        return ((post_narrow *)entry)(memory, (int)nbytes, engine->byte.narrow, (int)peer, run->tag,
                                      run->comm.narrow, request);
    return ((post_wide *)entry)(memory, (int)nbytes, engine->byte.wide, (int)peer, run->tag,
                                run->comm.wide, request);
}

static void fail(struct run *run, int error, int64_t peer, int64_t failing)
{
    run->seen.error = error;
    run->seen.failing = failing;
    atomic_store_explicit(&run->seen.peer, peer, memory_order_relaxed);
    mt_end(run, MT_FAILED);
}

static int64_t table_entry(const struct run *run, enum mt_row row, int64_t rank)
{
    return ((const int64_t *)(void *)run->buffer)[row * run->plan->size + rank];
}

static char *block(const struct run *run, enum mt_row row, int64_t rank)
{
    return (char *)(intptr_t)table_entry(run, row, rank);
}

/* Post the messages of the next round that has any, or end the run. */
static void post_round(struct run *run)
{
    const struct mt_plan *plan = run->plan;
    const struct mt_mpi *mpi = &run->engine->mpi;
    int64_t number = atomic_load_explicit(&run->seen.round, memory_order_relaxed);
    const struct mt_round *round = plan->rounds + number;
    while (number < plan->n_rounds && round[0].receives == round[1].receives) number++, round++;
    atomic_store_explicit(&run->seen.round, number, memory_order_relaxed);
    if (number == plan->n_rounds) {
        mt_end(run, MT_DONE);
        return;
    }
    run->n = run->left = round[1].receives - round[0].receives;
    run->first = run->folded = 0;
    run->seen.first_message = round->receives;
    memset(run->ended, 0, (size_t)run->n);
    for (int64_t i = 0; i < run->n; i++) {
        const struct mt_message *message = plan->messages + round->receives + i;
        int sends = round->receives + i >= round->sends;
        char *memory = message->scratch ? run->scratch : run->buffer;
        if (plan->out_of_place) memory = block(run, sends ? MT_SOURCES : MT_TARGETS, message->peer);
        memory += message->offset;
        int error = post(run->engine, sends ? mpi->isend : mpi->irecv, memory, message->nbytes,
                         message->peer, run, run->requests + i * mpi->request_size);
        if (error) {
            fail(run, error, message->peer, 0);
            return;
        }
    }
    atomic_store_explicit(&run->seen.peer, plan->messages[round->receives].peer,
                          memory_order_relaxed);
}

/* Run the round's next folds, as far as the messages that they come after have ended. */
static void fold_arrived(struct run *run)
{
    const struct mt_plan *plan = run->plan;
    const struct mt_round *round = plan->rounds + run->seen.round;
    for (; round->folds + run->folded < round[1].folds; run->folded++) {
        const struct mt_fold *fold = plan->folds + round->folds + run->folded;
        if (fold->after > run->first) return;
        for (int64_t k = 0; k < fold->n; k++)
            run->sources[k] = run->scratch + plan->sources[fold->first + k];
        int64_t op = plan->op != MT_MEAN || fold->divide ? plan->op : MT_SUM;
        run->engine->folds->kernels[op][plan->dtype](run->buffer + fold->target, run->sources,
                                                     fold->n, fold->count, (double)plan->size);
    }
}

/* Test a library call's own request. Return non-zero if it ended. What moves inside is not seen,
 * and may need the polls: it counts as moving. */
static int test_request(struct run *run)
{
    int flag = 0;
    int error = ((test_one *)run->engine->mpi.test)(run->requests, &flag, run->statuses);
    if (error)
        fail(run, error, -1, 0);
    else if (flag)
        mt_end(run, MT_DONE);
    run->engine->sleep.moved = mt_clock();
    return flag || error;
}

/* Return how many bytes the receive of `status` got. */
static int64_t received(const struct mt_engine *engine, const void *status)
{
    int count = -1;
    if (engine->mpi.handle_size == sizeof(int))
        ((count_narrow *)engine->mpi.get_count)(status, engine->byte.narrow, &count);
    else
        ((count_wide *)engine->mpi.get_count)(status, engine->byte.wide, &count);
    return count;
}

/* Fail the run if one of the `count` messages that have ended was a receive of less than expected:
 * MPI calls that a success, and what is missing would be whatever lay there. Non-zero if so. */
static int check_lengths(struct run *run, int count)
{
    const struct mt_round *round = run->plan->rounds + run->seen.round;
    for (int i = 0; i < count; i++) {
        const struct mt_message *message = run->plan->messages + round->receives + run->indices[i];
        if (run->indices[i] >= round->sends - round->receives) continue;
        int64_t got = received(run->engine, run->statuses + i * run->engine->mpi.status_size);
        if (got == message->nbytes) continue;
        run->seen.expected = message->nbytes;
        run->seen.received = got;
        fail(run, MT_SHORT, message->peer, 0);
        return 1;
    }
    return 0;
}

/* Test the run's messages, fold what has arrived, post the next round at the end of this one.
 * Return non-zero if anything moved. */
static int test(struct run *run)
{
    int count = 0;
    int error = ((test_some *)run->engine->mpi.testsome)((int)run->n, run->requests, &count,
                                                         run->indices, run->statuses);
    if (error) {
        fail(run, error, -1, count > 0 ? count : 0);
        return 1;
    }
    if (count <= 0) return 0;
    if (check_lengths(run, count)) return 1;
    for (int i = 0; i < count; i++) run->ended[run->indices[i]] = 1;
    run->left -= count;
    while (run->first < run->n && run->ended[run->first]) run->first++;
    fold_arrived(run);
    if (run->left) {
        atomic_store_explicit(&run->seen.peer,
                              run->plan->messages[run->seen.first_message + run->first].peer,
                              memory_order_relaxed);
    } else {
        atomic_store_explicit(&run->seen.peer, -1, memory_order_relaxed);
        atomic_fetch_add_explicit(&run->seen.round, 1, memory_order_relaxed);
        post_round(run);
    }
    return 1;
}

/* ---- starting -------------------------------------------------------------------------------- */

struct mt_run *mt_start(struct mt_engine *engine, const struct mt_plan *plan, void *buffer,
                        const void *comm, int tag)
{
    struct run *run = mt_new_run(engine, sizeof(struct run), plan->most_messages,
                                 plan->most_sources);
    if (!run) return NULL;
    run->scratch = plan->scratch_nbytes ? mt_scratch_take(&engine->scratch, plan->scratch_nbytes)
                                        : NULL;
    if (plan->scratch_nbytes && !run->scratch) {
        free(run);
        return NULL;
    }
    run->advance = test;
    run->plan = plan;
    run->buffer = buffer;
    memcpy(&run->comm, comm, (size_t)engine->mpi.handle_size);
    run->tag = tag;
    if (plan->prescale)
        engine->folds->scalers[plan->dtype](buffer, plan->prescale, (double)plan->size);
    engine->active[engine->n_active++] = run;
    post_round(run);
    int64_t own = plan->out_of_place ? table_entry(run, MT_SENT, plan->rank) : 0;
    if (own) /* while the other blocks are in flight */
        memcpy(block(run, MT_TARGETS, plan->rank), block(run, MT_SOURCES, plan->rank), (size_t)own);
    return &run->seen;
}

struct mt_run *mt_watch(struct mt_engine *engine, void *request)
{
    struct run *run = mt_new_run(engine, sizeof(struct run), 1, 0);
    if (!run) return NULL;
    run->advance = test_request;
    run->requests = request;
    engine->active[engine->n_active++] = run;
    return &run->seen;
}

/* ---- the loop -------------------------------------------------------------------------------- */

/* Move ended runs from `active` to `ended`, as many as there is room for; return how many. */
static int64_t collect(struct mt_engine *engine)
{
    int64_t found = 0, kept = 0;
    for (int64_t i = 0; i < engine->n_active; i++) {
        struct run *run = engine->active[i];
        if (run->seen.state != MT_ACTIVE && found < engine->most_ended)
            engine->ended[found++] = &run->seen;
        else
            engine->active[kept++] = run;
    }
    engine->n_active = kept;
    return found;
}

/* Say whether a poll of so many seconds has copied part of a message: 16 KB in shared memory, or a
 * segment from or to a socket. The next poll may copy the next part, so no sleep should follow. */
static int copied(const struct mt_engine *engine, double seconds)
{
    return seconds > engine->copying && seconds < PREEMPTED * engine->copying;
}

int64_t mt_advance(struct mt_engine *engine, double seconds, double spin)
{
    double begun = mt_clock(), now = begun, progress = begun;
    int warm = 0; /* after a sleep a poll takes long in any case: then the next one tells */
    if (!engine->now) engine->sleep.moved = begun;
    mt_sleep_begin(&engine->sleep);
    for (;;) {
        double polled = engine->now = mt_clock();
        int moved = 0, over = 0;
        for (int64_t i = 0; i < engine->n_active; i++) {
            struct run *run = engine->active[i];
            if (run->seen.state == MT_ACTIVE) moved |= run->advance(run);
            over |= run->seen.state != MT_ACTIVE;
        }
        if (over || mt_sleep_woken(&engine->sleep)) break;
        now = mt_clock();
        if (now - begun >= seconds) break;
        int copies = copied(engine, now - polled);
        if (moved || (copies && warm)) {
            progress = now;
            mt_sleep_moved(&engine->sleep, now);
        } else if (now - progress < spin) {
            mt_pause(&engine->sleep, now - progress);
        } else if (!copies) {
            mt_sleep_once(&engine->sleep, now, begun + seconds - now);
        }
        warm = moved || copies || now - progress < spin;
    }
    mt_sleep_end(&engine->sleep);
    return collect(engine);
}

/* Poll a short exchange without reading the clock, which takes as long as the exchange itself.
 * Return non-zero if it has ended. */
static int poll_untimed(struct run *run)
{
    for (int i = 0; i < UNTIMED_POLLS; i++) {
        if (run->advance(run) && run->seen.state != MT_ACTIVE) return 1;
        mt_pause(&run->engine->sleep, 0);
    }
    return 0;
}

/* Advance `run`, the only one there is, and free it if it has ended well. Return NULL if it has,
 * else the run: it goes on, or it failed and is no longer advanced. */
static struct mt_run *finish(struct mt_engine *engine, struct mt_run *run, double seconds,
                             double spin)
{
    if (!run) return MT_NO_MEMORY;
    int untimed = ((struct run *)run)->brief && seconds > 0 && engine->sleep.polite > 0;
    int64_t ended = untimed && poll_untimed((struct run *)run) ? collect(engine)
                                                               : mt_advance(engine, seconds, spin);
    engine->ended[0] = NULL; /* it is returned, not listed */
    if (!ended || run->state != MT_DONE) return run;
    mt_free(run);
    return NULL;
}

static struct mt_run *start(const struct mt_call *call)
{
    if (call->left) return call->left;
    if (call->plan)
        return mt_start(call->engine, call->plan, call->buffer, call->comm, (int)call->tag);
    return mt_slots_start(call->engine, call->slots, call->exchange, call->buffer);
}

static int has_failed(const struct mt_call *call)
{
    return call->left && call->left->state == MT_FAILED;
}

struct mt_run *mt_again(struct mt_call *call)
{
    if (has_failed(call)) return call->left;
    return call->left = finish(call->engine, start(call), call->seconds, call->spin);
}

/* Start the call, unless it has begun. Return whether it is an exchange that takes more than one
 * step but is not long, among ranks with cores of their own. */
static int start_medium(struct mt_call *call)
{
    call->left = start(call);
    if (!call->left || !call->exchange || !(call->engine->sleep.polite > 0)) return 0;
    return !call->exchange->rests && ((struct exchange *)call->left)->nbytes <= MEDIUM;
}

struct mt_run *mt_begin(struct mt_call *call)
{
    if (has_failed(call)) return call->left;
    /* Handing a medium exchange to another thread takes about as long as doing it. So go on for as
     * long as the peers keep up. */
    if (start_medium(call)) {
        struct run *run = (struct run *)call->left;
        for (double moved = mt_clock(); run->seen.state == MT_ACTIVE;)
            if (run->advance(run))
                moved = mt_clock();
            else if (mt_clock() - moved > LAG)
                break;
    }
    return call->left = finish(call->engine, call->left, 0, 0);
}

struct mt_run *mt_briefly(struct mt_call *call)
{
    if (has_failed(call)) return call->left;
    /* Going on in Python takes microseconds, in which the other ranks wait too. But the caller
     * holds the engine's lock, so stay only for an exchange that should end soon. */
    double seconds = MOMENT;
    if (start_medium(call)) seconds += BYTE_TIME * (double)((struct exchange *)call->left)->nbytes;
    return call->left = finish(call->engine, call->left, seconds, seconds);
}

void mt_wake(struct mt_engine *engine)
{
    mt_sleep_wake(&engine->sleep);
}

struct mt_engine *mt_open(const struct mt_mpi *mpi, struct mt_run **ended, int64_t room,
                          double polite, double copying)
{
    struct mt_engine *engine = calloc(1, sizeof *engine);
    if (!engine) return NULL;
    engine->mpi = *mpi;
    engine->ended = ended;
    engine->most_ended = room;
    memcpy(&engine->byte, mpi->byte, (size_t)mpi->handle_size);
    engine->folds = mt_folds();
    engine->copying = copying;
    mt_sleep_open(&engine->sleep, polite);
    return engine;
}

void mt_close(struct mt_engine *engine)
{
    mt_scratch_close(&engine->scratch);
    free(engine->active);
    free(engine);
}

int64_t mt_abi(void)
{
    return MT_ABI;
}
