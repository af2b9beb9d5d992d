/* How far another rank is: whether what it has written comes from its cache, or as slowly as from
 * memory.
 *
 * Between cores that share a cache, ordinary stores are the quickest way to each other. Between
 * others they take twice as long as stores past the cache: each line must first be taken back from
 * the cache of who has read it. A host of virtual machines moves cores within seconds, and no table
 * of the system's says so. So each rank changes a line of its own after each chunk, times how long
 * another's takes to read, and decides alone how it writes: nobody else needs to know.
 *
 * Where the clock or such stores are missing, everybody is near. So it is on Intel's processors:
 * there a line from another core is as slow as from memory, yet stores past the cache take twice as
 * long as ordinary ones. */
#ifndef MT_DISTANCE_H
#define MT_DISTANCE_H

#include <stdatomic.h>
#include <stdint.h>

struct mt_distance { /* of one other rank; all zero: not measured, near */
    uint64_t value;    /* what its line held when it was last read */
    uint32_t ticks[3]; /* the last times; the middle one counts */
    uint32_t turn;
    int far;
};

/* Return whether stores past the cache can be the faster way to a far rank. */
int mt_streaming_pays(void);

/* Return how many ticks of the clock a line takes from memory. line: of this rank. */
uint32_t mt_ticks_of_memory(_Atomic uint64_t *line);

/* Time a read of the other's line, unless it has not changed since the last one. Return non-zero if
 * the other is far. */
int mt_measure(struct mt_distance *distance, const _Atomic uint64_t *line, uint32_t memory);

#endif
