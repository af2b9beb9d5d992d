/* Folds what stdin holds and writes the targets to stdout: how a cross-compiled kernel is tested.
 *
 * Records of int64 op, dtype, itemsize, sources, count, double divisor, then the target's bytes and
 * those of each source; until the end of the input. */
#include "folds.h"

#include <stdio.h>
#include <stdlib.h>

static char *take(int64_t nbytes)
{
    char *bytes = malloc((size_t)nbytes + 1);
    if (!bytes || fread(bytes, 1, (size_t)nbytes, stdin) != (size_t)nbytes) exit(2);
    return bytes;
}

int main(void)
{
    int64_t head[5];
    double divisor;
    while (fread(head, sizeof head, 1, stdin) == 1 && fread(&divisor, sizeof divisor, 1, stdin)) {
        const void *sources[8];
        int64_t nbytes = head[4] * head[2];
        char *target = take(nbytes);
        for (int64_t i = 0; i < head[3]; i++) sources[i] = take(nbytes);
        mt_folds()->kernels[head[0]][head[1]](target, sources, head[3], head[4], divisor);
        fwrite(target, 1, (size_t)nbytes, stdout);
    }
    return 0;
}
