"""A few threads that share a list of work: for calls that give up the GIL, reads and checksums."""

import threading

from mpitrain.utils import cpu_share, gpu_threads

MOST = 4  # threads a rank: two use up what a core can read, the rest is for file systems that wait


def spare(local_size):
    """Return how many threads this rank may use, with so many ranks on its node."""
    return max(1, min(MOST, len(cpu_share.find()) // local_size))


def share(items, work, threads=1):
    """Call work(item) for each item, in so many threads, this one among them.

    items: an iterable, drawn from by one thread at a time. Once a call raises no further one
    begins, and when those under way have ended the first error is raised here.
    """
    items, lock, errors = iter(items), threading.Lock(), []

    @cpu_share.all_cores()
    def run():
        try:
            while not errors:
                with lock:
                    item = next(items, lock)
                if item is lock:  # there are no more
                    return
                work(item)
        except BaseException as error:  # noqa: BLE001 - raised below, in the caller's thread
            errors.append(error)

    others = [threading.Thread(target=gpu_threads.inherit(run), daemon=True)
              for _ in range(threads - 1)]
    for other in others:
        other.start()
    run()
    for other in others:
        other.join()
    if errors:
        raise errors[0]
