/* Writes a file according to the process's exit status, which Python's exit handlers cannot see.
 * See mpitrain/runtime/preemption/outcome.py for the statuses. It needs glibc's on_exit. */
#include <fcntl.h>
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

/* Only a failure replaces the file, so it wins in whichever order the ranks exit. */
static void record(int status, void *argument)
{
    const struct request *request = argument;
    if (status == 0 && *request->success)
        create(request->path, request->success);
    int is_stop = status == 75 || status == 76 || (status > 128 && status < 160);
    if (status != 0 && !is_stop && create(request->temporary, request->failure))
        rename(request->temporary, request->path);
}

/* Returns non-zero if memory is short. The copies live until the process ends. */
int mt_write_at_exit(const char *path, const char *temporary, const char *success,
                     const char *failure)
{
    struct request *copy = malloc(sizeof *copy);
    if (!copy)
        return -1;
    *copy = (struct request){strdup(path), strdup(temporary), strdup(success), strdup(failure)};
    int complete = copy->path && copy->temporary && copy->success && copy->failure;
    return complete ? on_exit(record, copy) : -1;
}
#endif
