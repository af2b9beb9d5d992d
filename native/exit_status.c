/* Writes a file according to the process's exit status, which Python's exit handlers cannot see.
 * See mpitrain/runtime/preemption/outcome.py for the statuses. It needs glibc's on_exit. */
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#ifdef __GLIBC__
struct request {
    char *path;
    char *temporary; /* a unique path in the same directory */
    char *success;   /* the text for status 0; if empty, nothing is written */
    char *failure;   /* the text for any other but 75, 76 and 128 + a signal */
    char *marks;     /* the prefix of the paths that `is_last` creates, unique to this start */
    int rank;        /* among the ranks that must all exit with 0 */
    int size;        /* their number */
};

/* Returns whether the file is new and has all of the text. */
static int create(const char *path, const char *text)
{
    int file = open(path, O_WRONLY | O_CREAT | O_EXCL, 0666);
    if (file < 0)
        return 0;
    int written = write(file, text, strlen(text)) == (ssize_t)strlen(text);
    return close(file) == 0 && written;
}

/* Returns whether all other ranks have called this. They are the leaves of a binary tree. The first
 * to reach a node creates its file, and the second removes it and goes on towards the root. That
 * takes O(log size) calls, and O_EXCL is decided by the file server, not by a node's cache. */
static int is_last(const struct request *request)
{
    for (int node = (request->size + request->rank) / 2; node > 0; node /= 2) {
        char path[PATH_MAX];
        if (snprintf(path, sizeof path, "%s%d", request->marks, node) >= (int)sizeof path)
            return 0;
        if (create(path, "") || errno != EEXIST)
            return 0;
        unlink(path);
    }
    return 1;
}

/* Only a failure replaces the file, so it wins in whichever order the ranks exit. */
static void record(int status, void *argument)
{
    const struct request *request = argument;
    if (status == 0 && *request->success && is_last(request))
        create(request->path, request->success);
    int is_stop = status == 75 || status == 76 || (status > 128 && status < 160);
    if (status != 0 && !is_stop && create(request->temporary, request->failure))
        rename(request->temporary, request->path);
}

/* Returns non-zero if memory is short. The copies live until the process ends. */
int mt_record_at_exit(const char *path, const char *temporary, const char *success,
                      const char *failure, const char *marks, int rank, int size)
{
    struct request *copy = malloc(sizeof *copy);
    if (!copy)
        return -1;
    *copy = (struct request){strdup(path), strdup(temporary), strdup(success), strdup(failure),
                             strdup(marks), rank, size};
    int complete = copy->path && copy->temporary && copy->success && copy->failure && copy->marks;
    return complete ? on_exit(record, copy) : -1;
}
#endif
