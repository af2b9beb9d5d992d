/* What the files of the runner share: a run under way, and the engine that advances runs. */
#ifndef MT_RUN_H
#define MT_RUN_H

#include "folds.h"
#include "runner.h"
#include "scratch.h"
#include "sleep.h"

/* A handle as the library passes it: MPICH has ints, Open MPI and the MPI 5 ABI have pointers. */
union handle {
    int narrow;
    void *wide;
};

struct mt_engine {
    struct mt_mpi mpi;
    union handle byte;
    const struct mt_folds *folds;
    struct mt_scratch scratch; /* blocks that ended runs have left */
    struct mt_sleep sleep;
    struct run **active;
    int64_t n_active, room;     /* room: for active runs */
    struct mt_run **ended;      /* Python's, with room for most_ended */
    int64_t most_ended;
    double copying;             /* see mt_open */
    double now;                 /* when the last poll began; 0: a run has started since */
};

struct run {
    struct mt_run seen;         /* first: what Python sees */
    int (*advance)(struct run *); /* moves it on as far as it can; non-zero if anything moved */
    struct mt_engine *engine;
    const struct mt_plan *plan; /* NULL: one request of the library's own, at `requests` */
    char *buffer, *scratch;
    union handle comm;
    int tag;
    int brief;                  /* whether it is short: it ends soon once all ranks are there */
    int64_t n, left, first;     /* messages of the round; not ended; the first that has not */
    int64_t folded;             /* folds of the round that have run */
    char *requests;             /* most_messages of them, and as many of each of the next three */
    char *statuses;
    int *indices;
    unsigned char *ended;
    const void **sources;
};

/* Return a run of `nbytes`, its struct first, with room for `messages` requests of its own and
 * `sources`, and for one more run in engine->active; NULL: no memory. */
struct run *mt_new_run(struct mt_engine *engine, int64_t nbytes, int64_t messages,
                       int64_t sources);

/* Note that the run is over. */
void mt_end(struct run *run, enum mt_state state);

#endif
