/* The arithmetic of a fold, as a table of kernels.
 *
 * Contract: the same bits as mpitrain/executors/runners/folds.py, whose rules hold here (payloads
 * of NaN excepted), on every processor: no fused multiply-add, no reassociation. The codes are
 * those of mpitrain/executors/runners/dtypes.py. It knows nothing of messages or rounds: see
 * runner.c. */
#ifndef MT_FOLDS_H
#define MT_FOLDS_H

#include <stdint.h>

enum mt_op { MT_SUM, MT_PROD, MT_MAX, MT_MIN, MT_MEAN, MT_OPS };

enum mt_dtype {
    MT_FLOAT64, MT_FLOAT32, MT_FLOAT16, MT_BFLOAT16, MT_COMPLEX64, MT_COMPLEX128,
    MT_INT64, MT_INT32, MT_INT16, MT_INT8, MT_UINT8, MT_BOOL, MT_DTYPES
};

/* Fold `count` elements of each of the `n` sources into target, then, for MT_MEAN, divide by
 * `divisor`. No source overlaps the target. Any alignment. */
typedef void mt_kernel(void *target, const void *const *sources, int64_t n, int64_t count,
                       double divisor);

/* Multiply `count` 16-bit floats by 1/divisor in float32 and round each once. */
typedef void mt_scaler(void *target, int64_t count, double divisor);

/* Set two arrays to their sum times `factor`, in one pass. bfloat16 scales each term. */
typedef void mt_pair(void *first, void *second, int64_t count, float factor);

/* One build of the kernels, for one kind of processor. */
struct mt_folds {
    const char *name;                             /* avx512, avx2, plain */
    mt_kernel *kernels[MT_OPS][MT_DTYPES];        /* NULL where the dtype has no such op */
    mt_scaler *scalers[MT_DTYPES];                /* NULL for all but the 16-bit floats */
    void (*copy)(void *target, const void *source, int64_t nbytes); /* by vector stores */
    mt_pair *add_pair[MT_DTYPES];                 /* float32 and bfloat16 only */
    mt_kernel *scaled_sum_bf16;                   /* the scaler on each term, then the sum */
};

/* The builds that this processor can run, narrowest first; NULL after the last. */
const struct mt_folds *mt_variant(int64_t number);

/* The fastest kernels of these builds, by a measurement at the first call. Never NULL. */
const struct mt_folds *mt_folds(void);

#endif
