/* Collectives among the ranks of one node, through small shared slots that stay in cache.
 *
 * Contract: the same results as a Plan of the algorithm `direct`, from and to ordinary private
 * buffers. The mapping is made by Python (mpitrain/executors/runners/node.py), zero-filled,
 * shared by all ranks of the node. The ranks start the same exchanges in the same order; one at a
 * time is under way on a mapping. It calls no MPI. Buffers that all ranks map skip the slots: see
 * in_place.c. */
#ifndef MT_SLOTS_H
#define MT_SLOTS_H

#include "runner.h"

enum mt_collective { MT_ALL_REDUCE, MT_REDUCE_SCATTER, MT_ALL_GATHER, MT_BROADCAST, MT_ALL_TO_ALL };

/* What to do with a buffer of `count` elements. Owned by Python, kept while a run uses it. */
struct mt_exchange {
    int64_t collective, dtype, op, itemsize, count, root;
    int64_t prescale;       /* contributions are divided by it before they fold; 0: they are not */
    const int64_t *bounds;  /* size + 1 offsets in elements of the ranks' chunks; NULL: none */
    const int64_t *tree;    /* pairs (into, from) of ranks, in order; NULL: in the order of ranks */
    int64_t rests;          /* whether no rank needs more of this one once it has begun */
    int64_t out_of_place;   /* non-zero: the buffer is a table of blocks */
};

/* The rows of a table of blocks, each with one int64 for every rank. Source j is the address of
 * what goes to rank j, and target j that of what comes from it. An all-gather has only its own
 * source, and a reduce-scatter only its own target. No target may overlap a source, but a rank's
 * own two may be the same. Only an all-to-all has lengths in bytes, and a struct mt_mismatch. */
enum mt_row { MT_SOURCES, MT_TARGETS, MT_SENT, MT_RECEIVED, MT_MISMATCH };

/* What two ranks of an all-to-all disagree on: their dtypes, or the bytes sent and expected. */
enum { MT_OTHER_DTYPE = 1, MT_OTHER_LENGTH };
struct mt_mismatch {
    int64_t kind, sender, receiver, of_sender, of_receiver;
};

/* Why an exchange failed, in the place of an MPI error code. */
enum { MT_GONE = -1, MT_OTHER_CALL = -2 };

struct mt_slots;

extern int mt_single_copy; /* whether this process may read a peer's ordinary memory */

int64_t mt_slots_nbytes(int64_t size, int64_t chunk); /* of the mapping */
/* single_copy: whether that is faster than the slots, the same on all ranks; see single_copy.c */
struct mt_slots *mt_slots_open(void *memory, int64_t rank, int64_t size, int64_t chunk,
                               int single_copy);
int64_t mt_slots_in_place(const struct mt_slots *slots); /* exchanges done without copies */
/* After a failure: make sure that no other rank touches this one's buffer. From any thread. */
void mt_slots_abandon(struct mt_slots *slots);
void mt_slots_close(struct mt_slots *slots);
struct mt_run *mt_slots_start(struct mt_engine *engine, struct mt_slots *slots,
                              const struct mt_exchange *exchange, void *buffer);

/* What is done many times, its arguments put together once: a plan, or an exchange. */
struct mt_call {
    struct mt_engine *engine;
    const struct mt_plan *plan; /* NULL: an exchange */
    const void *comm;           /* of a plan: where the handle lies */
    struct mt_slots *slots;
    const struct mt_exchange *exchange;
    double seconds, spin;       /* as of mt_advance, for who waits */
    void *buffer;
    int64_t tag;                /* of a plan's messages */
    struct mt_run *left;        /* what the last call has not brought to an end, and nobody took */
};
/* Do it, or go on with what is left, the only run there is, and free it: for call->seconds at most.
 * NULL if it has ended well, else the run: it goes on, or it has failed and is not advanced. */
struct mt_run *mt_again(struct mt_call *call);
struct mt_run *mt_begin(struct mt_call *call);   /* the same, as far as it goes without a wait */
struct mt_run *mt_briefly(struct mt_call *call); /* the same, for as long as it should take */

#endif
