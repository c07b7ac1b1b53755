// For LD_PRELOAD: the folders of a backup cannot be synced, as on some network shares.
#define _GNU_SOURCE
#include <errno.h>
#include <stdio.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

int fsync(int file) {
    char link[32], path[4096] = {0};
    struct stat found;
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    int is_of_backup = readlink(link, path, sizeof path - 1) > 0 && strstr(path, "/timeline-");
    if (is_of_backup && fstat(file, &found) == 0 && S_ISDIR(found.st_mode)) {
        errno = EINVAL;
        return -1;
    }
    return syscall(SYS_fsync, file);
}
