/*
 * Loaded before the server's libraries (LD_PRELOAD). Gives chosen files the faults of a bad disk.
 *
 * DECKLOG_BAD_DISK names a symbolic link. While it exists, its target has lines: the name of a fault, and then patterns
 * of paths. When a call meets the fault, the directory DECKLOG_BAD_DISK_MET is created, if that is set.
 * If a number N follows the name, the fault passes: only the N-th such call of the process meets it. With
 * "every N", each N-th call does.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <fnmatch.h>
#include <limits.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/uio.h>
#include <unistd.h>

/* CHANGE needs no space: opening for writes, truncating, renaming, removing. */
enum { READ = 1, WRITE = 2, SYNC = 4, CREATE = 8, CHANGE = 16, LARGE_READ = 32 };
/* A write at an offset, and such a write to a file that was opened before the fault began. */
enum { WRITE_AT = 64, OLD_FILE_WRITE_AT = 128 };

static const struct fault {
    const char *name;
    int calls;
    /* Without an error or a delay, the calls wait until the fault ends. */
    int error, delay_ms;
    /* Only files with these bits in their mode have the fault. A new file at the same path does not. */
    mode_t mark;
} faults[] = {
    {"full", WRITE, ENOSPC},
    {"no-inodes", CREATE, ENOSPC},
    {"read-only", WRITE | CREATE | CHANGE, EROFS},
    {"hanging", READ | WRITE | SYNC | CREATE | CHANGE, 0},
    {"read-error", READ, EIO},
    {"one-read-error", READ, EIO},
    {"large-read-error", LARGE_READ, EIO},
    {"write-error", WRITE, EIO},
    {"sync-error", SYNC, EIO},
    {"hanging-sync", SYNC, 0},
    {"slow-sync", SYNC, .delay_ms = 100},
    {"slow-read", READ, .delay_ms = 10},
    {"unreadable-if-sticky", READ, EIO, .mark = S_ISVTX},
    /* These two write half of the data before they fail. With the second, the disk still has space, but the open files
     * seem to have outgrown what was allocated for them. */
    {"full-midway", WRITE_AT, ENOSPC},
    {"outgrown", OLD_FILE_WRITE_AT, ENOSPC},
};

static unsigned char opened_during_fault[65536];

static int is_chosen(const char *number) {
    static _Atomic int calls;
    int call = ++calls, interval;
    return sscanf(number, "every %d", &interval) == 1 ? call % interval == 0 : call == atoi(number);
}

/* The fault of a call on `path`, or without a path on the open file `fd`. */
static const struct fault *fault_of(int call, int fd, const char *path) {
    char lines[PATH_MAX], fd_link[64], fd_path[PATH_MAX], *rest;
    const char *link = getenv("DECKLOG_BAD_DISK");
    ssize_t length = link && call ? readlink(link, lines, sizeof lines - 1) : -1;
    if (length < 0) return NULL;
    lines[length] = 0;
    char *number = strtok_r(lines, "\n", &rest);
    const char *name = strsep(&number, " ");
    const struct fault *fault = faults;
    while (strcmp(fault->name, name) != 0)
        if (++fault == faults + sizeof faults / sizeof *faults) abort();
    if (!(fault->calls & call)) return NULL;
    struct stat file;
    if (fault->mark && (fstat(fd, &file) != 0 || !(file.st_mode & fault->mark))) return NULL;
    if (!path) {
        snprintf(fd_link, sizeof fd_link, "/proc/self/fd/%d", fd);
        if ((length = readlink(fd_link, fd_path, sizeof fd_path - 1)) < 0) return NULL;
        fd_path[length] = 0;
        path = fd_path;
    }
    for (const char *pattern; (pattern = strtok_r(NULL, "\n", &rest));)
        if (fnmatch(pattern, path, 0) == 0) return !number || is_chosen(number) ? fault : NULL;
    return NULL;
}

static int fails(int call, int fd, const char *path) {
    for (const struct fault *fault; (fault = fault_of(call, fd, path)); usleep(5000)) {
        const char *met = getenv("DECKLOG_BAD_DISK_MET");
        if (met) mkdirat(AT_FDCWD, met, 0700);
        if ((errno = fault->error)) return 1;
        if (fault->delay_ms) {
            usleep(1000 * fault->delay_ms);
            break;
        }
    }
    return 0;
}

#define FIND_REAL(name) \
    static __typeof__(name) *real; \
    if (!real) real = dlsym(RTLD_NEXT, #name);
#define FORWARD(name, has_failed, ...) FIND_REAL(name) return (has_failed) ? -1 : real(__VA_ARGS__);
#define ON_FILE(name, call, ...) FORWARD(name, fails(call, fd, NULL), fd, ##__VA_ARGS__)
#define ON_PATH(name, call, ...) FORWARD(name, fails(call, -1, path), path, ##__VA_ARGS__)

ssize_t read(int fd, void *data, size_t bytes) { ON_FILE(read, READ, data, bytes) }
ssize_t pread64(int fd, void *data, size_t bytes, off64_t at) {
    ON_FILE(pread64, bytes >> 20 ? READ | LARGE_READ : READ, data, bytes, at)
}
ssize_t write(int fd, const void *data, size_t bytes) { ON_FILE(write, WRITE, data, bytes) }
int ftruncate64(int fd, off64_t bytes) { ON_FILE(ftruncate64, CHANGE, bytes) }
int fsync(int fd) { ON_FILE(fsync, SYNC) }
int fdatasync(int fd) { ON_FILE(fdatasync, SYNC) }
int sync_file_range(int fd, off64_t at, off64_t bytes, unsigned flags) { ON_FILE(sync_file_range, SYNC, at, bytes, flags) }
int unlink(const char *path) { ON_PATH(unlink, CHANGE) }
int mkdir(const char *path, mode_t mode) { ON_PATH(mkdir, access(path, F_OK) ? CREATE : 0, mode) }
int rename(const char *from, const char *to) { FORWARD(rename, fails(CHANGE, -1, from) || fails(CHANGE, -1, to), from, to) }

ssize_t pwrite64(int fd, const void *data, size_t bytes, off64_t at) {
    FIND_REAL(pwrite64)
    int is_new = (size_t)fd < sizeof opened_during_fault && opened_during_fault[fd];
    if (fails(WRITE, fd, NULL)) return -1;
    if (!fails(is_new ? WRITE_AT : WRITE_AT | OLD_FILE_WRITE_AT, fd, NULL)) return real(fd, data, bytes, at);
    if (real(fd, data, bytes / 2, at) >= 0) errno = ENOSPC;
    return -1;
}

/* Writes only the first part, as the kernel may. Callers repeat the call for the rest. */
ssize_t pwritev64(int fd, const struct iovec *parts, int count, off64_t at) {
    return count > 0 ? pwrite64(fd, parts[0].iov_base, parts[0].iov_len, at) : 0;
}

int fallocate64(int fd, int mode, off64_t at, off64_t bytes) {
    ON_FILE(fallocate64, mode & FALLOC_FL_PUNCH_HOLE ? CHANGE : WRITE, mode, at, bytes)
}

int open64(const char *path, int flags, ...) {
    va_list more;
    va_start(more, flags);
    mode_t mode = flags & (O_CREAT | __O_TMPFILE) ? va_arg(more, mode_t) : 0;
    va_end(more);
    int call = flags & O_CREAT && access(path, F_OK) ? CREATE : (flags & O_ACCMODE) == O_RDONLY ? 0 : CHANGE;
    FIND_REAL(open64)
    int fd = fails(call, -1, path) ? -1 : real(path, flags, mode);
    if ((size_t)fd < sizeof opened_during_fault) opened_during_fault[fd] = fault_of(OLD_FILE_WRITE_AT, fd, NULL) != NULL;
    return fd;
}
