/* The native runner: carries out plans with the MPI library that mpi4py loaded.
 *
 * Contract: what mpitrain/executors/runners/python.py does, with the same bits, without Python's
 * lock. One thread at a time calls it, mt_wake excepted. It is compiled without mpi.h: the entry
 * points, the sizes of handles and the handles themselves come from Python (native.py), so one
 * binary serves every MPI. It does not choose algorithms, own buffers, or interpret errors. */
#ifndef MT_RUNNER_H
#define MT_RUNNER_H

#include <stdatomic.h>
#include <stdint.h>

#define MT_ABI 16 /* raised whenever a struct or a function below changes; native.py checks it */

typedef void mt_function(void);

/* What the runner needs of an MPI library. */
struct mt_mpi {
    mt_function *isend, *irecv, *test, *testsome, *get_count;
    const void *byte;     /* where the handle MPI_BYTE lies */
    int64_t handle_size;  /* bytes of an MPI_Comm, an MPI_Datatype: an int (4) or a pointer (8) */
    int64_t request_size; /* bytes of an MPI_Request */
    int64_t status_size;  /* bytes of an MPI_Status */
};

/* One message: into or out of the buffer, or (a receive) into scratch. Offsets in bytes. */
struct mt_message {
    int64_t peer, scratch, offset, nbytes;
};

/* One fold: see Fold in plan.py. Its sources are sources[first] .. sources[first + n - 1]. */
struct mt_fold {
    int64_t target, count, first, n, divide, after;
};

/* Where a round begins in the tables; it ends where the next one begins. */
struct mt_round {
    int64_t receives, sends, folds; /* messages[receives .. sends - 1] are receives */
};

/* A Plan, as tables that Python owns and keeps for as long as a run uses them. */
struct mt_plan {
    const struct mt_round *rounds; /* n_rounds + 1 of them */
    const struct mt_message *messages;
    const struct mt_fold *folds;
    const int64_t *sources;     /* byte offsets in scratch */
    int64_t n_rounds;
    int64_t dtype, op;          /* enum mt_dtype, enum mt_op */
    int64_t size;               /* ranks: what a mean divides by */
    int64_t prescale;           /* elements to scale by 1/size before the first round, or 0 */
    int64_t scratch_nbytes;
    int64_t most_messages;      /* of any round */
    int64_t most_sources;       /* of any fold */
    int64_t out_of_place;       /* non-zero: the buffer is an all-to-all's table (see slots.h), and
                                 * a message's offset is in its peer's block */
    int64_t rank;
};

enum mt_state { MT_ACTIVE, MT_DONE, MT_FAILED };

/* A plan, or one request of the library's own, under way. Python reads the first fields. */
struct mt_run {
    _Atomic int64_t state;  /* enum mt_state */
    _Atomic int64_t round;  /* from 0 */
    _Atomic int64_t peer;   /* the rank awaited, or blamed; -1: none, or not known */
    int64_t error;          /* the MPI error code, or MT_SHORT and the like, once failed */
    int64_t failing;        /* statuses that belong to the error, at `statuses`; their messages */
    const int *indices;     /* of the round are at `indices`, */
    const void *statuses;   /* the first of which failed is for Python to find */
    int64_t first_message;  /* of the round, in plan->messages */
    int64_t expected, received; /* bytes of the message that was too short */
};

#define MT_SHORT (-3) /* an error: the peer sent less than expected, so it is in another call */

struct mt_engine;

#define MT_NO_MEMORY ((struct mt_run *)-1) /* of mt_again, for which NULL is good */

int64_t mt_abi(void);
/* An engine that reports ended runs at `ended`, at most `room` at a time; NULL: no memory. copying:
 * seconds of a poll above which the MPI library has copied part of a message. */
struct mt_engine *mt_open(const struct mt_mpi *mpi, struct mt_run **ended, int64_t room,
                          double polite, double copying);
/* With no run active. */
void mt_close(struct mt_engine *engine);
/* Begin `plan` on `buffer`; comm: where the handle lies. NULL: no memory. */
struct mt_run *mt_start(struct mt_engine *engine, const struct mt_plan *plan, void *buffer,
                        const void *comm, int tag);
/* Watch the request at `request`, of a call of the library's own. NULL: no memory. */
struct mt_run *mt_watch(struct mt_engine *engine, void *request);
/* Advance all runs until one at least ends, mt_wake is called, or `seconds` have passed. Polls for
 * `spin` seconds after the last progress, then sleeps between polls. Returns how many runs ended:
 * they are at `ended`, and no longer the engine's. */
int64_t mt_advance(struct mt_engine *engine, double seconds, double spin);
/* End the running advance, or the next one, at once. From any thread. */
void mt_wake(struct mt_engine *engine);
/* Free a run that is done; never one that failed, for MPI may still write to it. */
void mt_free(struct mt_run *run);

#endif
