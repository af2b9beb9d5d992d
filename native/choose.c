/* Chooses among the builds of the kernels that this processor can run.
 *
 * Where memory is the bound, 512-bit vectors gain little, and on a Skylake Xeon they take up to
 * twice as long as 256-bit ones. So they must win a measurement of a few milliseconds. 16-bit
 * floats need more arithmetic and are measured separately. All builds give the same bits, so ranks
 * may choose differently.
 */
#include "folds.h"
#include "sleep.h"

#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define NBYTES (1 << 20) /* of each of the two measured arrays */
#define TRIES 5
#define MARGIN 0.9 /* the wide build wins with at most this share of the narrow one's time */

extern const struct mt_folds mt_folds_plain;

#ifdef MT_X86
#include <cpuid.h>

extern const struct mt_folds mt_folds_avx2, mt_folds_avx512;

/* Non-zero if the processor converts half floats (F16C): no compiler knows its name everywhere. */
static int converts_halves(void)
{
    unsigned a, b, c, d;
    return __get_cpuid(1, &a, &b, &c, &d) && (c & bit_F16C);
}
#endif

const struct mt_folds *mt_variant(int64_t number)
{
#ifdef MT_X86
    __builtin_cpu_init();
    if (number && !(__builtin_cpu_supports("avx2") && converts_halves())) return NULL;
    if (number == 1) return &mt_folds_avx2;
    if (number == 2 && __builtin_cpu_supports("avx512f") && __builtin_cpu_supports("avx512bw")
        && __builtin_cpu_supports("avx512dq") && __builtin_cpu_supports("avx512vl"))
        return &mt_folds_avx512;
#endif
    return number ? NULL : &mt_folds_plain;
}

/* Return the shortest time of a copy and a sum. The first array is misaligned, as numpy's are. */
static double seconds_of(const struct mt_folds *folds, int64_t dtype, char *memory)
{
    double shortest = 0;
    for (int i = 0; i < TRIES; i++) {
        double start = mt_clock();
        folds->copy(memory, memory + NBYTES + 16, NBYTES);
        folds->add_pair[dtype](memory + NBYTES + 16, memory,
                               NBYTES / (dtype == MT_FLOAT32 ? 4 : 2), 0.5f);
        double seconds = mt_clock() - start;
        if (!i || seconds < shortest) shortest = seconds;
    }
    return shortest;
}

/* Return `narrow`, unless `wide` is clearly faster for `dtype`. */
const struct mt_folds *mt_faster(const struct mt_folds *narrow, const struct mt_folds *wide,
                                 int64_t dtype)
{
    char *memory = wide ? aligned_alloc(64, 2 * NBYTES + 64) : NULL;
    if (!memory) return narrow;
    memset(memory, 0, 2 * NBYTES + 64);
    double limit = MARGIN * seconds_of(narrow, dtype, memory); /* first: wide code can throttle */
    int wins = seconds_of(wide, dtype, memory) < limit;
    free(memory);
    return wins ? wide : narrow;
}

static struct mt_folds chosen;

static void choose(void)
{
    static char name[64];
    const struct mt_folds *narrow = mt_variant(mt_variant(1) ? 1 : 0), *wide = mt_variant(2);
    chosen = *mt_faster(narrow, wide, MT_FLOAT32);
    const struct mt_folds *halves = mt_faster(narrow, wide, MT_BFLOAT16);
    for (int dtype = MT_FLOAT16; dtype <= MT_BFLOAT16; dtype++) {
        for (int op = 0; op < MT_OPS; op++) chosen.kernels[op][dtype] = halves->kernels[op][dtype];
        chosen.scalers[dtype] = halves->scalers[dtype];
        chosen.add_pair[dtype] = halves->add_pair[dtype];
    }
    chosen.scaled_sum_bf16 = halves->scaled_sum_bf16;
    snprintf(name, sizeof name, "%s, and %s for 16-bit floats", chosen.name, halves->name);
    if (chosen.name != halves->name) chosen.name = name;
}

const struct mt_folds *mt_folds(void)
{
    static pthread_once_t once = PTHREAD_ONCE_INIT;
    pthread_once(&once, choose);
    return &chosen;
}
