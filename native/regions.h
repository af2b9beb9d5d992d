/* Memory regions that the other ranks of a node can map.
 *
 * A region is an anonymous file (memfd). It takes no space in /dev/shm, has no name, and is gone
 * with the last process that maps it. Allocation is local. A peer maps the region at its first use,
 * through /proc/PID/fd, which the kernel allows only to the same user. A forked child gets a
 * private copy. All functions are thread-safe. */
#ifndef MT_REGIONS_H
#define MT_REGIONS_H

#include <stdint.h>

/* What a peer needs to find a buffer. */
struct mt_location {
    int64_t process, descriptor;
    int64_t index;  /* in the owner's table; another region gets it after this one is freed */
    uint64_t inode; /* tells such regions apart */
    int64_t nbytes; /* of the region; 0: the buffer is in none */
    int64_t offset; /* of the buffer in the region */
};

/* Set *address to `nbytes` of zeros, which take memory as they are written, or at once with
 * `reserve`. Return zero, or an errno. */
int mt_region_allocate(int64_t nbytes, int reserve, void **address);

/* No collective may be in flight on the region, unless its buffer was detached. */
void mt_region_free(void *address);

/* Make a buffer private, with its address and values: for a collective that failed while a peer,
 * perhaps a stopped one, may still use it. Its region is no longer located. */
void mt_region_detach(void *buffer, int64_t nbytes);

/* Free the copies that were made for forked children, and kept in case more follow. */
void mt_region_drop_snapshots(void);

/* Find a buffer of this process. */
struct mt_location mt_region_locate(const void *buffer, int64_t nbytes);

/* Return where a peer's buffer lies in this process. NULL: see errno. */
char *mt_region_map(const struct mt_location *location);

#endif
