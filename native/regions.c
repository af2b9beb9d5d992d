/* Memory regions that the other ranks of a node can map. See regions.h. */
#include "regions.h"

#include <errno.h>
#include <stddef.h>

#ifdef __linux__
#include <fcntl.h>
#include <pthread.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

#define MAX_REGIONS 128 /* of a process: each takes a descriptor, and a mapping in every peer */
#define HASH_BINS 256
#define READ_WRITE (PROT_READ | PROT_WRITE)
#define CLOSE_ON_EXEC 1 /* MFD_CLOEXEC, which older C libraries lack */

struct region {
    char *address; /* NULL: the entry is free */
    size_t nbytes;
    struct mt_location location; /* its descriptor is -1 in a forked child */
    char *snapshot;              /* for forked children, until the next collective */
    int detached;                /* whether some of it is private */
};

/* A peer's region in this process. Once the peer has freed it, it takes only address space. */
struct mapping {
    struct mt_location location;
    char *address;
    struct mapping *next; /* in the same bin */
};

static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
static struct region regions[MAX_REGIONS], *regions_end = regions; /* no later entry was used */
static struct mapping *mappings[HASH_BINS];
static size_t page;
static atomic_int forked; /* whether there may be snapshots */

static size_t round_up(size_t value, size_t unit) { return (value + unit - 1) / unit * unit; }

/* Return a shared mapping of the file. NULL: see errno. */
static char *map_file(int descriptor, size_t nbytes)
{
    char *address = mmap(NULL, nbytes, READ_WRITE, MAP_SHARED, descriptor, 0);
    return address == MAP_FAILED ? NULL : address;
}

/* Replace whole pages by private copies. No write of another thread is lost. */
static void make_private(struct region *region, size_t begin, size_t end)
{
    region->detached = 1;
    if (mmap(region->address + begin, end - begin, READ_WRITE, MAP_PRIVATE | MAP_FIXED,
             (int)region->location.descriptor, (off_t)begin) == MAP_FAILED)
        return;
    for (size_t at = begin; at < end; at += page) /* a write copies the page */
        atomic_fetch_add((volatile atomic_int *)(void *)(region->address + at), 0);
}

static struct region *region_of(const void *buffer, int64_t nbytes)
{
    for (struct region *region = regions; region < regions_end; region++) {
        size_t offset = (uintptr_t)buffer - (uintptr_t)region->address;
        if (offset < region->nbytes && (size_t)nbytes <= region->nbytes - offset) return region;
    }
    return NULL;
}

/* ---- fork ------------------------------------------------------------------------------------ */

static int has_file(const struct region *region)
{
    return region->address && region->location.descriptor >= 0;
}

static void drop_snapshot(struct region *region)
{
    if (region->snapshot) munmap(region->snapshot, region->nbytes);
    region->snapshot = NULL;
}

void mt_region_drop_snapshots(void)
{
    if (!atomic_load_explicit(&forked, memory_order_relaxed)) return;
    pthread_mutex_lock(&lock);
    forked = 0;
    for (struct region *region = regions; region < regions_end; region++) drop_snapshot(region);
    pthread_mutex_unlock(&lock);
}

/* Copy only pages that changed, so that the workers of a DataLoader share one snapshot. Skip those
 * that were never written: reading would allocate them. */
static void update_snapshot(struct region *region)
{
    int file = (int)region->location.descriptor, fresh = !region->snapshot;
    if (fresh) {
        char *copy = mmap(NULL, region->nbytes, READ_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
        if (copy == MAP_FAILED) return;
        madvise(copy, region->nbytes, MADV_HUGEPAGE);
        region->snapshot = copy;
    }
    for (off_t at = 0; (at = lseek(file, at, SEEK_DATA)) >= 0;)
        for (off_t end = lseek(file, at, SEEK_HOLE); at < end; at += (off_t)page)
            if (fresh || memcmp(region->snapshot + at, region->address + at, page))
                memcpy(region->snapshot + at, region->address + at, page);
    if (errno != ENXIO || region->detached) /* the file cannot tell which pages hold data */
        memcpy(region->snapshot, region->address, region->nbytes);
}

/* The parent makes the copies, because it may go on writing before the child has run. */
static void before_fork(void)
{
    pthread_mutex_lock(&lock);
    forked = 1;
    for (struct region *region = regions; region < regions_end; region++)
        if (has_file(region)) update_snapshot(region);
}

static void after_fork_in_parent(void) { pthread_mutex_unlock(&lock); }

static void after_fork_in_child(void)
{
    for (struct region *region = regions; region < regions_end; region++) {
        if (!has_file(region)) continue;
        /* Not mremap(): UCX 1.13 replaces it with a function that fails for MREMAP_FIXED. */
        if (!region->snapshot
            || syscall(SYS_mremap, region->snapshot, region->nbytes, region->nbytes,
                       (long)(MREMAP_MAYMOVE | MREMAP_FIXED), region->address) == -1)
            make_private(region, 0, region->nbytes);
        close((int)region->location.descriptor);
        region->location.descriptor = -1;
        region->snapshot = NULL;
        region->detached = 1;
    }
    memset(mappings, 0, sizeof mappings); /* they are not inherited */
    pthread_mutex_unlock(&lock);
}

/* ---- this process's regions ------------------------------------------------------------------ */

static void initialize(void)
{
    page = (size_t)sysconf(_SC_PAGESIZE);
    pthread_atfork(before_fork, after_fork_in_parent, after_fork_in_child);
}

/* Fill in a free entry and return its address. NULL: see errno. */
static char *create(struct region *region, size_t nbytes, int reserve)
{
    struct stat status;
    int file = (int)syscall(SYS_memfd_create, "mpitrain-buffer", CLOSE_ON_EXEC);
    if (file < 0) return NULL;
    if (fchmod(file, 0600) || ftruncate(file, (off_t)nbytes) || fstat(file, &status)
        || (reserve && fallocate(file, 0, 0, (off_t)nbytes))
        || !(region->address = map_file(file, nbytes))) {
        close(file);
        return NULL;
    }
    region->nbytes = nbytes;
    region->location = (struct mt_location){
        .process = getpid(), .descriptor = file, .index = region - regions,
        .inode = status.st_ino, .nbytes = (int64_t)nbytes};
    if (region == regions_end) regions_end++;
    return region->address;
}

int mt_region_allocate(int64_t nbytes, int reserve, void **address)
{
    static pthread_once_t once = PTHREAD_ONCE_INIT;
    pthread_once(&once, initialize);
    pthread_mutex_lock(&lock);
    struct region *region = regions;
    while (region < regions_end && region->address) region++;
    int error = EMFILE;
    if (region < regions + MAX_REGIONS) {
        *address = create(region, round_up((size_t)nbytes, page), reserve);
        error = *address ? 0 : errno;
    }
    pthread_mutex_unlock(&lock);
    return error;
}

void mt_region_free(void *address)
{
    pthread_mutex_lock(&lock);
    struct region *region = region_of(address, 0);
    /* The peers' mappings would keep the pages. Unlike truncation, this cannot cause a SIGBUS. */
    if (!region->detached) madvise(address, region->nbytes, MADV_REMOVE);
    if (has_file(region)) close((int)region->location.descriptor);
    munmap(address, region->nbytes);
    drop_snapshot(region);
    *region = (struct region){0};
    pthread_mutex_unlock(&lock);
}

void mt_region_detach(void *buffer, int64_t nbytes)
{
    pthread_mutex_lock(&lock);
    struct region *region = region_of(buffer, nbytes);
    if (region && has_file(region)) {
        size_t offset = (size_t)((char *)buffer - region->address);
        make_private(region, offset / page * page, round_up(offset + (size_t)nbytes, page));
    }
    pthread_mutex_unlock(&lock);
}

struct mt_location mt_region_locate(const void *buffer, int64_t nbytes)
{
    struct mt_location location = {0};
    pthread_mutex_lock(&lock);
    struct region *region = region_of(buffer, nbytes);
    if (region && !region->detached) {
        location = region->location;
        location.offset = (const char *)buffer - region->address;
    }
    pthread_mutex_unlock(&lock);
    return location;
}

/* ---- the peers' regions ---------------------------------------------------------------------- */

static char *map_peer(const struct mt_location *location)
{
    char path[64], *address = NULL;
    struct stat status;
    snprintf(path, sizeof path, "/proc/%d/fd/%d", (int)location->process,
             (int)location->descriptor);
    int file = open(path, O_RDWR | O_CLOEXEC | O_NOCTTY | O_NONBLOCK);
    if (file < 0) return NULL;
    if (fstat(file, &status) || status.st_ino != location->inode
        || status.st_size != location->nbytes)
        errno = ESTALE;
    else
        address = map_file(file, (size_t)location->nbytes);
    if (address) madvise(address, (size_t)location->nbytes, MADV_DONTFORK);
    close(file);
    return address;
}

char *mt_region_map(const struct mt_location *location)
{
    pthread_mutex_lock(&lock);
    struct mapping **link = &mappings[location->process % HASH_BINS];
    while (*link && ((*link)->location.process != location->process
                     || (*link)->location.index != location->index))
        link = &(*link)->next;
    if (!*link) *link = calloc(1, sizeof **link);
    struct mapping *mapping = *link;
    if (mapping && (!mapping->address || mapping->location.inode != location->inode)) {
        if (mapping->address) munmap(mapping->address, (size_t)mapping->location.nbytes);
        mapping->location = *location;
        mapping->address = map_peer(location);
    }
    char *buffer = mapping && mapping->address ? mapping->address + location->offset : NULL;
    pthread_mutex_unlock(&lock);
    return buffer;
}

#else /* other systems have no regions */
#pragma GCC diagnostic ignored "-Wunused-parameter"
struct mt_location mt_region_locate(const void *buffer, int64_t nbytes)
{
    return (struct mt_location){0};
}

int mt_region_allocate(int64_t nbytes, int reserve, void **address) { return ENOSYS; }
void mt_region_free(void *address) {}
void mt_region_drop_snapshots(void) {}
void mt_region_detach(void *buffer, int64_t nbytes) {}
char *mt_region_map(const struct mt_location *location) { return NULL; }
#endif
