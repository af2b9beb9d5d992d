/* An exchange through shared slots, as its steps (exchanges.c) and its run (slots.c) share it. */
#ifndef MT_EXCHANGE_H
#define MT_EXCHANGE_H

#include "distance.h"
#include "regions.h"
#include "run.h"
#include "slots.h"

#define LINE 128          /* bytes: two cache lines, for processors fetch them in pairs */
#define PADDED 256        /* bytes of a counter: a cache line of the A64FX, the longest there is */
#define SHORT (16 << 10)  /* bytes: messages up to here take one step, */
#define BRIEFS (1 << 20)  /* if all ranks' together are no more: each rank folds them all */
#define FEW 64            /* ranks: see part_at */
#define STRIP (16 << 10)  /* bytes folded before they are copied on, still in the first cache */
#define LARGE (16 << 20)  /* bytes of input and output from which they do not stay in a cache */
#define SINGLE_COPY (64 << 10) /* bytes from which a single copy is worth its system calls */
#define CHECK 2.0         /* seconds without progress before a look whether the peer lives */

struct counter {
    _Atomic uint64_t value;
    uint64_t call[2]; /* what was given: of an even and an odd count, for both may be awaited */
};

/* A short message. Its first bytes arrive in one cache line with the counter. */
struct brief {
    _Alignas(PADDED) struct counter counter;
    _Alignas(32) char data[SHORT];
};

enum stage { STARTED, OFFERED, MAPPED, FINISHED, STAGES }; /* see in_place.c */

enum access { CLOSED, OPEN, ABANDONED }; /* whether other ranks may touch this rank's buffer */

/* A rank's buffer for the current exchange. */
struct offer {
    _Alignas(PADDED) _Atomic uint64_t stage; /* plus STAGES times the number of the offer */
    uint64_t call;
    struct mt_location location;
    int error; /* why the rank could not map the others' buffers, or 0 */
    char *address;        /* of its chunk, in its own process, for a single copy */
    atomic_int withdrawn; /* after a failure: the program may write to the buffer again */
    int cannot_read;      /* whether a single copy has ever failed on this rank */
};

/* The head of the mapping: what each rank has given, done and offered. */
struct rank_head {
    _Alignas(PADDED) struct counter given, done;
    _Alignas(PADDED) struct counter process; /* its id, for the others to see whether it lives */
    _Alignas(PADDED) struct counter line;    /* for the others to time; see distance.h */
    struct offer offer;
};

struct peer {
    struct mt_distance distance;
    char *buffer;   /* where its values lie: its slot, its mapped buffer, or in its own process */
    int64_t nbytes; /* of its block for this rank, in a single copy or an all-to-all */
};

struct mt_slots {
    struct rank_head *heads;
    struct brief *briefs;
    char *gives, *results;
    int64_t rank, size, chunk;       /* chunk: bytes exchanged at a time */
    uint64_t seen, brief;            /* chunks and short messages exchanged so far */
    int64_t tickets, serving;        /* exchanges start in order, one at a time */
    uint32_t memory;                 /* ticks that a line takes from there */
    int64_t next, n_far;             /* who is measured next; how many are far */
    uint64_t offers, in_place;       /* offers made, and exchanges done in place so far */
    int map_error;                   /* why a rank could not map a buffer, or 0 */
    int no_single_copy;              /* it does not pay here, or has failed on some rank */
    atomic_int access;               /* enum access, of the buffer at `exposed` */
    char *exposed;
    int64_t exposed_nbytes;
    struct peer peers[];             /* by rank */
};

/* Where an exchange stands. */
struct exchange {
    struct run run; /* first */
    struct mt_slots *slots;
    const struct mt_exchange *what;
    int64_t *table;            /* of blocks, see enum mt_row; NULL: it is in place */
    int has_sent;              /* all-to-all: this rank's blocks went with its header */
    int (*step)(struct exchange *);
    int (*slots_step)(struct exchange *); /* replaces `step` if it cannot be done in place */
    enum stage stage;          /* in place: the last that this rank has entered, */
    int64_t piece;             /* and how many pieces of its share are done */
    int64_t nbytes;            /* of this rank's result, at most */
    int64_t touched;           /* the same with its input, if that lies elsewhere */
    int64_t ticket, k, chunks; /* the chunk under way, of how many */
    int64_t phase, peer;       /* within the chunk: see the step functions */
    uint64_t call;             /* a digest of `what`, the same on all ranks if they agree */
    double checked;            /* when it began to wait, or last looked whether peers live */
};

enum phase { GIVE, TAKE, FOLD };

/* ---- places ---------------------------------------------------------------------------------- */

static inline int64_t least(int64_t a, int64_t b) { return a < b ? a : b; }

static inline char *give(const struct mt_slots *s, int64_t rank, uint64_t k)
{
    return s->gives + (rank * 2 + (int64_t)(k & 1)) * s->chunk;
}

/* The reduced chunk, of which each rank writes its own part. */
static inline char *result(const struct mt_slots *s, uint64_t k)
{
    return s->results + (int64_t)(k & 1) * s->chunk;
}

static inline struct brief *brief(const struct mt_slots *s, int64_t rank, uint64_t k)
{
    return s->briefs + rank * 2 + (k & 1);
}

static inline int reached(const struct counter *counter, uint64_t value)
{
    return atomic_load_explicit(&counter->value, memory_order_acquire) >= value;
}

/* Publish that the `value`th thing is given, and what call it belongs to. */
static inline void publish(struct exchange *x, struct counter *counter, uint64_t value)
{
    counter->call[value & 1] = x->call;
    atomic_store_explicit(&counter->value, value, memory_order_release);
}

/* Whether rank `j` has given its `value`th thing. If it belongs to another call, the run fails:
 * the ranks disagree, and what lies in the slot is not what this rank means. */
static inline int given(struct exchange *x, struct counter *counter, uint64_t value)
{
    if (!reached(counter, value)) return 0;
    if (counter->call[value & 1] == x->call) return 1;
    x->run.seen.error = MT_OTHER_CALL;
    mt_end(&x->run, MT_FAILED);
    return 0;
}

static inline void reach(struct counter *counter, uint64_t value)
{
    atomic_store_explicit(&counter->value, value, memory_order_release);
}

/* Where the part of `length` bytes that `rank` reduces begins: whole LINEs, the rest is last.
 * That rest is up to a LINE for each rank, so many ranks spread it. Few do not: who reduces an
 * element decides the order of its sum, and a resumed run should keep its bits. */
static inline int64_t part_at(const struct mt_slots *s, int64_t length, int64_t rank)
{
    if (rank == s->size) return length;
    int64_t lines = length / LINE;
    return LINE * (s->size <= FEW ? lines / s->size * rank : lines * rank / s->size);
}

/* Bytes of a slot that are for one rank, where each gets other values. */
static inline int64_t strip_width(const struct mt_slots *s)
{
    return s->chunk / s->size / LINE * LINE;
}

/* Bytes of `rank`'s chunk of the buffer. */
static inline int64_t chunk_nbytes(const struct exchange *x, int64_t rank)
{
    return (x->what->bounds[rank + 1] - x->what->bounds[rank]) * x->what->itemsize;
}

static inline char *block_of(const struct exchange *x, enum mt_row row, int64_t rank)
{
    if (x->table) return (char *)(intptr_t)x->table[row * x->slots->size + rank];
    return x->run.buffer + x->what->bounds[rank] * x->what->itemsize;
}

static inline char *source_of(const struct exchange *x, int64_t rank)
{
    return block_of(x, MT_SOURCES, rank);
}

static inline char *target_of(const struct exchange *x, int64_t rank)
{
    return block_of(x, MT_TARGETS, rank);
}

/* ---- copies ---------------------------------------------------------------------------------- */

void mt_copy(void *target, const void *source, int64_t nbytes); /* bulk.c: past the cache */

static inline void copy(const struct exchange *x, void *target, const void *source, int64_t nbytes)
{
    if (nbytes && target != source) x->run.engine->folds->copy(target, source, nbytes);
}

/* Copy into lines that another processor reads. far: whether it is, see distance.h. */
static inline void copy_lines(const struct exchange *x, int64_t far, void *to, const void *from,
                              int64_t nbytes)
{
    if (nbytes && to != from) (far ? mt_copy : x->run.engine->folds->copy)(to, from, nbytes);
}

/* Copy part of the result of an all-gather, a broadcast or an all-to-all. */
static inline void copy_result(const struct exchange *x, char *to, const char *from,
                               int64_t nbytes)
{
    copy_lines(x, x->touched >= LARGE, to, from, nbytes);
}

/* ---- stages and steps ------------------------------------------------------------------------ */

static inline void enter(struct exchange *x, enum stage stage)
{
    struct mt_slots *s = x->slots;
    x->stage = stage;
    x->peer = 0;
    atomic_store_explicit(&s->heads[s->rank].offer.stage, s->offers * STAGES + stage,
                          memory_order_release);
}

/* Return whether all ranks have reached this rank's stage; if not, x->peer has not. */
static inline int all_entered(struct exchange *x)
{
    struct mt_slots *s = x->slots;
    for (; x->peer < s->size; x->peer++)
        if (atomic_load_explicit(&s->heads[x->peer].offer.stage, memory_order_acquire)
            < s->offers * STAGES + x->stage)
            return 0;
    return 1;
}

static inline int use_slots(struct exchange *x)
{
    x->step = x->slots_step;
    x->peer = 0;
    return x->step(x);
}

/* End an exchange of which nothing went through the slots. */
static inline int skip_slots(struct exchange *x)
{
    x->slots->in_place++;
    x->chunks = 0;
    x->k = 1;
    return 1;
}

/* End the chunk, and with the last one the exchange. */
static inline int next_chunk(struct exchange *x)
{
    x->phase = GIVE;
    x->peer = 0;
    if (++x->k == x->chunks) x->k++;
    return 1;
}

/* The steps: each moves the exchange on as far as it can. Non-zero: a chunk is through; x->k counts
 * them, and the exchange is over once it is beyond x->chunks. */
int mt_all_reduce_step(struct exchange *x);
int mt_brief_all_reduce_step(struct exchange *x);
int mt_reduce_scatter_step(struct exchange *x);
int mt_gather_step(struct exchange *x); /* also a broadcast: there the root's chunk is all */
int mt_in_place_step(struct exchange *x);
int mt_all_to_all_step(struct exchange *x); /* the first; it chooses the next */
int mt_all_to_all_strips_step(struct exchange *x);
void mt_begin_single_copy(struct exchange *x); /* after s->offers has counted this exchange */

/* Reduce the bytes from `at` to `end` of all peers' `buffer` into that of rank `first`, with which
 * the sum begins unless it follows the tree. An all-reduce in place, or of two ranks, writes the
 * result to all of them; otherwise the others become undefined. */
void mt_reduce(struct exchange *x, int64_t first, int64_t at, int64_t end);

#endif
