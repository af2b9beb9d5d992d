/* Three threads act as ranks, with random delays, and free each buffer when their call returns.
 *
 * A sanitizer knows memory by its address, so regions.c is replaced: a peer's buffer is mapped
 * where it lies. With an argument, rank 0 does not wait for the others, which must be reported. */
#include "exchange.h"

#include <assert.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

enum { RANKS = 3, CALLS = 120, CHUNK = 128 * LINE * RANKS };
static void *memory;
static int impatient;
static _Thread_local int ordinary;

struct mt_location mt_region_locate(const void *buffer, int64_t nbytes)
{
    return (struct mt_location){.nbytes = ordinary ? 0 : nbytes, .offset = (intptr_t)buffer};
}

char *mt_region_map(const struct mt_location *location) { return (char *)location->offset; }
void mt_region_drop_snapshots(void) {}
void mt_region_detach(void *buffer, int64_t nbytes) { (void)buffer, (void)nbytes; }

static void check(const struct mt_exchange *what, const float *x, int rank)
{
    for (int owner = 0; owner < RANKS; owner++)
        for (int64_t i = what->bounds[owner]; i < what->bounds[owner + 1]; i++)
            if (what->collective == MT_ALL_GATHER) assert(x[i] == i + owner);
            else if (what->collective == MT_ALL_REDUCE || owner == rank) assert(x[i] == i + 1);
}

static void *run_rank(void *argument)
{
    int rank = (int)(intptr_t)argument;
    unsigned same = 0, own = rank + 1, delays = rank + RANKS + 1;
    struct mt_run *ended;
    struct mt_engine *engine = mt_open(&(struct mt_mpi){.byte = &rank}, &ended, 1, 0, 0);
    struct mt_slots *slots = mt_slots_open(memory, rank, RANKS, CHUNK, 0);
    for (int call = 0; call < CALLS; call++) {
        int64_t count = 1 + rand_r(&same) % (call % 10 ? 20000 : 400000);
        int64_t bounds[] = {0, count / 7, count / 2, count};
        struct mt_exchange what = {.collective = rand_r(&same) % 3, .dtype = MT_FLOAT32,
                                   .op = MT_MEAN, .itemsize = 4, .count = count, .bounds = bounds};
        float *x = malloc(count * sizeof *x);
        for (int64_t i = 0; i < count; i++) x[i] = i + rank;
        ordinary = rand_r(&own) % 8 == 0;
        struct mt_run *run = mt_slots_start(engine, slots, &what, x);
        while (!mt_advance(engine, 0, 0)) {
            if (impatient && rank == 0 && ((struct exchange *)run)->stage == FINISHED) {
                free(x);
                x = NULL;
            }
            if (rand_r(&delays) % 2) usleep(rand_r(&delays) % 300);
        }
        assert(run->state == MT_DONE);
        /* A free during a copy that the sanitizer has already checked only spoils the values. */
        if (!impatient) check(&what, x, rank);
        free(x);
        mt_free(run);
    }
    if (rank == 0) printf("%d\n", (int)mt_slots_in_place(slots));
    mt_slots_close(slots);
    mt_close(engine);
    return NULL;
}

int main(int argc, char **argv)
{
    pthread_t threads[RANKS];
    size_t nbytes = mt_slots_nbytes(RANKS, CHUNK);
    memory = memset(aligned_alloc(PADDED, nbytes), 0, nbytes);
    impatient = argc > 1 && argv[1];
    for (intptr_t r = 0; r < RANKS; r++) pthread_create(threads + r, NULL, run_rank, (void *)r);
    for (int r = 0; r < RANKS; r++) pthread_join(threads[r], NULL);
    free(memory);
}
