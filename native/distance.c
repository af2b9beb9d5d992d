/* Timed reads of single lines. See distance.h. */
#include "distance.h"

#define TRIES 15
#define FAR 0.7 /* of the time from memory. On an AMD EPYC (Zen 3) it is 0.35 near and 1.0 far */

#if defined(__x86_64__)
#include <x86intrin.h>

/* Read the line; return the ticks that it takes. The fences keep all else out of that time. */
static uint32_t timed(const _Atomic uint64_t *line, uint64_t *value)
{
    _mm_lfence();
    uint64_t begun = __rdtsc();
    _mm_lfence();
    *value = atomic_load_explicit(line, memory_order_relaxed);
    _mm_lfence();
    return (uint32_t)(__rdtsc() - begun);
}

static void forget(_Atomic uint64_t *line)
{
    _mm_clflush((void *)line);
    _mm_mfence();
}

int mt_streaming_pays(void) { return !__builtin_cpu_is("intel"); }
#else
static uint32_t timed(const _Atomic uint64_t *line, uint64_t *value)
{
    *value = atomic_load_explicit(line, memory_order_relaxed);
    return 0;
}

static void forget(_Atomic uint64_t *line) { (void)line; }

int mt_streaming_pays(void) { return 0; }
#endif

uint32_t mt_ticks_of_memory(_Atomic uint64_t *line)
{
    uint32_t sorted[TRIES];
    uint64_t value;
    for (int i = 0, j; i < TRIES; i++) {
        forget(line);
        uint32_t ticks = timed(line, &value);
        for (j = i; j > 0 && sorted[j - 1] > ticks; j--) sorted[j] = sorted[j - 1];
        sorted[j] = ticks;
    }
    return sorted[TRIES / 4]; /* beside other work half of them can be slow */
}

static uint32_t middle(const uint32_t *of)
{
    uint32_t low = of[0] < of[1] ? of[0] : of[1], high = of[0] < of[1] ? of[1] : of[0];
    return of[2] < low ? low : of[2] > high ? high : of[2];
}

int mt_measure(struct mt_distance *distance, const _Atomic uint64_t *line, uint32_t memory)
{
    uint64_t value;
    uint32_t ticks = timed(line, &value);
    if (value != distance->value) { /* else it lay in this rank's own cache */
        distance->value = value;
        distance->ticks[distance->turn++ % 3] = ticks;
        distance->far = middle(distance->ticks) > FAR * memory;
    }
    return distance->far;
}
