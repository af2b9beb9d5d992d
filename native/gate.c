/* Gates: where a stream of a device waits for the host. executors/devices/gates.py says when.
 *
 * A gate is a 32-bit word of host memory, shut while it is 0. The driver of the device calls
 * `mt_gate` in the order of a stream, in a thread of its own. It knows neither Python nor devices.
 */
#include <stdatomic.h>
#include <stdint.h>
#include <time.h>

#define SHORTEST 5000 /* ns of the first sleep; each one is a quarter longer than the last */
#define LONGEST 200000

/* Return once the gate at `word` is open. */
void mt_gate(void *word)
{
    struct timespec nap = {0, SHORTEST};
    while (!atomic_load_explicit((_Atomic uint32_t *)word, memory_order_acquire)) {
        nanosleep(&nap, NULL);
        if (nap.tv_nsec < LONGEST) nap.tv_nsec += nap.tv_nsec / 4;
    }
}

/* Return non-zero if a device has set `word`. What it has copied before can then be read: without
 * this order an Arm processor may read the copy first. */
int mt_is_set(void *word)
{
    return atomic_load_explicit((_Atomic uint32_t *)word, memory_order_acquire) != 0;
}

/* Open it; what the host has written before is there for whoever comes through. */
void mt_gate_open(void *word)
{
    atomic_store_explicit((_Atomic uint32_t *)word, 1, memory_order_release);
}
