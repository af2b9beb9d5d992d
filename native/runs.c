/* Runs: one block of memory each, from their start to mt_free. See run.h. */
#include "regions.h"
#include "run.h"

#include <stdlib.h>

/* Reserve `nbytes` at *next, and move it past them, to a multiple of 16. */
static void *carve(char **next, int64_t nbytes)
{
    char *here = *next;
    *next += (nbytes + 15) & ~(int64_t)15;
    return here;
}

struct run *mt_new_run(struct mt_engine *engine, int64_t nbytes, int64_t messages,
                       int64_t sources)
{
    mt_region_drop_snapshots();
    if (engine->n_active == engine->room) {
        int64_t room = 2 * engine->room + 16;
        struct run **active = realloc(engine->active, (size_t)room * sizeof *active);
        if (!active) return NULL;
        engine->active = active;
        engine->room = room;
    }
    int64_t each = engine->mpi.request_size + engine->mpi.status_size + (int64_t)sizeof(int) + 1;
    int64_t room = nbytes + messages * each
                   + sources * (int64_t)sizeof(void *) + 6 * 16;
    char *next = calloc(1, (size_t)room);
    if (!next) return NULL;
    struct run *run = carve(&next, nbytes);
    run->requests = carve(&next, messages * engine->mpi.request_size);
    run->statuses = carve(&next, messages * engine->mpi.status_size);
    run->indices = carve(&next, messages * (int64_t)sizeof(int));
    run->sources = carve(&next, sources * (int64_t)sizeof(void *));
    run->ended = carve(&next, messages);
    run->engine = engine;
    run->seen.peer = -1;
    engine->now = 0;
    run->seen.indices = run->indices;
    run->seen.statuses = run->statuses;
    return run;
}

void mt_end(struct run *run, enum mt_state state)
{
    if (run->scratch && state == MT_DONE) {
        mt_scratch_give(&run->engine->scratch, run->scratch);
        run->scratch = NULL;
    }
    atomic_store_explicit(&run->seen.state, state, memory_order_release);
}

void mt_free(struct mt_run *run)
{
    free(run);
}
