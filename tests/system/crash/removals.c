// For LD_PRELOAD: kills the process just before it removes its second object of a backup.
#define _GNU_SOURCE
#include <fcntl.h>
#include <signal.h>
#include <stdatomic.h>
#include <string.h>
#include <unistd.h>

static atomic_int removals;

int unlink(const char *path) {
    int is_object = strstr(path, "/timeline-") && !strstr(path, ".part");
    if (is_object && ++removals == 2) kill(getpid(), SIGKILL);
    return unlinkat(AT_FDCWD, path, 0);
}
