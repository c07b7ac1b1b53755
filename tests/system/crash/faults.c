/*
 * Loaded before the server's libraries (LD_PRELOAD). Makes syncs fail or stall, or makes writes find a full disk.
 *
 * DECKLOG_FAULT_IN=directory: only files in this directory have faults.
 * DECKLOG_FAULT_NAME=name: only files with this name have faults.
 * DECKLOG_STALL_FLAG=file: while this file exists, syncs wait.
 * DECKLOG_SLOW_FLAG=file: while this file exists, each sync takes 100 ms longer.
 * DECKLOG_FAULT_FLAG=file: while this file exists, syncs fail with EIO.
 * DECKLOG_FAULT_KIND=full: instead of syncs, writes fail with ENOSPC, after half of their data.
 * DECKLOG_FAULT_KIND=outgrown: the same, but only for files that were opened before the flag existed. They seem to have
 * outgrown their allocated space, while the disk still has some.
 * DECKLOG_FAULT_KIND=unreadable: reads of files with the sticky bit fail with EIO.
 * DECKLOG_FAULT_KIND=slow-reads: each read takes 10 ms longer.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/uio.h>
#include <unistd.h>

static const char *flag, *stall_flag, *slow_flag, *fault_in, *fault_name;
static int full, outgrown, unreadable, slow_reads;
/* For each open file: whether the flag existed when it was opened. */
static unsigned char opened_after_flag[65536];

__attribute__((constructor)) static void initialize(void) {
    flag = getenv("DECKLOG_FAULT_FLAG");
    stall_flag = getenv("DECKLOG_STALL_FLAG");
    slow_flag = getenv("DECKLOG_SLOW_FLAG");
    fault_in = getenv("DECKLOG_FAULT_IN");
    fault_name = getenv("DECKLOG_FAULT_NAME");
    const char *kind = getenv("DECKLOG_FAULT_KIND");
    unreadable = kind && strcmp(kind, "unreadable") == 0;
    slow_reads = kind && strcmp(kind, "slow-reads") == 0;
    outgrown = kind && strcmp(kind, "outgrown") == 0;
    full = outgrown || (kind && strcmp(kind, "full") == 0);
}

/* Whether an open file is a directory or in it, and has the name from DECKLOG_FAULT_NAME. */
static int is_in(int fd, const char *directory) {
    char link_path[64], path[PATH_MAX];
    snprintf(link_path, sizeof link_path, "/proc/self/fd/%d", fd);
    ssize_t length = readlink(link_path, path, PATH_MAX - 1);
    if (length < 0) return 0;
    path[length] = 0;
    size_t root = strlen(directory);
    int is_below = strncmp(path, directory, root) == 0 && (path[root] == '/' || path[root] == 0);
    const char *name = strrchr(path, '/');
    return is_below && (!fault_name || (name && strcmp(name + 1, fault_name) == 0));
}

static int fails(int fd) {
    return flag && fault_in && access(flag, F_OK) == 0 && is_in(fd, fault_in);
}

static void stall(int fd) {
    while (stall_flag && fault_in && access(stall_flag, F_OK) == 0 && is_in(fd, fault_in)) usleep(5000);
    if (slow_flag && fault_in && access(slow_flag, F_OK) == 0 && is_in(fd, fault_in)) usleep(100000);
}

static int faulty_sync(const char *name, int fd) {
    stall(fd);
    if (!full && fails(fd)) {
        errno = EIO;
        return -1;
    }
    int (*real)(int) = (int (*)(int))dlsym(RTLD_NEXT, name);
    return real(fd);
}

int fsync(int fd) { return faulty_sync("fsync", fd); }

int fdatasync(int fd) { return faulty_sync("fdatasync", fd); }

int sync_file_range(int fd, off64_t offset, off64_t length, unsigned int flags) {
    stall(fd);
    if (!full && fails(fd)) {
        errno = EIO;
        return -1;
    }
    int (*real)(int, off64_t, off64_t, unsigned int) = dlsym(RTLD_NEXT, "sync_file_range");
    return real(fd, offset, length, flags);
}

static ssize_t faulty_write(int fd, const void *data, size_t length, off64_t offset) {
    ssize_t (*real)(int, const void *, size_t, off64_t) = dlsym(RTLD_NEXT, "pwrite64");
    int has_no_fault = outgrown && fd >= 0 && (size_t)fd < sizeof opened_after_flag && opened_after_flag[fd];
    if (!full || has_no_fault || !fails(fd)) return real(fd, data, length, offset);
    if (length > 1 && real(fd, data, length / 2, offset) < 0) return -1;
    errno = ENOSPC;
    return -1;
}

ssize_t pwrite(int fd, const void *data, size_t length, off_t offset) { return faulty_write(fd, data, length, offset); }

ssize_t pwrite64(int fd, const void *data, size_t length, off64_t offset) {
    return faulty_write(fd, data, length, offset);
}

/* Writes only the first part. Callers repeat the call for the rest. */
ssize_t pwritev64(int fd, const struct iovec *parts, int count, off64_t offset) {
    return count > 0 ? faulty_write(fd, parts[0].iov_base, parts[0].iov_len, offset) : 0;
}

static int read_fails(int fd) {
    struct stat found;
    if (!unreadable || fstat(fd, &found) != 0 || !(found.st_mode & S_ISVTX)) return 0;
    errno = EIO;
    return 1;
}

ssize_t read(int fd, void *data, size_t length) {
    struct iovec part = {data, length};
    return read_fails(fd) ? -1 : readv(fd, &part, 1);
}

ssize_t pread64(int fd, void *data, size_t length, off64_t offset) {
    if (read_fails(fd)) return -1;
    if (slow_reads && fault_in && is_in(fd, fault_in)) usleep(10000);
    ssize_t (*real)(int, void *, size_t, off64_t) = dlsym(RTLD_NEXT, "pread64");
    return real(fd, data, length, offset);
}

static int remember_flag(int fd) {
    if (fd >= 0 && (size_t)fd < sizeof opened_after_flag) opened_after_flag[fd] = flag && access(flag, F_OK) == 0;
    return fd;
}

static int faulty_open(const char *path, int flags, mode_t mode) {
    int (*real)(const char *, int, ...) = dlsym(RTLD_NEXT, "open64");
    return remember_flag(real(path, flags, mode));
}

static int faulty_openat(int directory, const char *path, int flags, mode_t mode) {
    int (*real)(int, const char *, int, ...) = dlsym(RTLD_NEXT, "openat64");
    return remember_flag(real(directory, path, flags, mode));
}

static mode_t mode_of(int flags, va_list more) { return flags & (O_CREAT | __O_TMPFILE) ? va_arg(more, mode_t) : 0; }

#define WITH_MODE(call) \
    va_list more; \
    va_start(more, flags); \
    mode_t mode = mode_of(flags, more); \
    va_end(more); \
    return call;

int open(const char *path, int flags, ...) { WITH_MODE(faulty_open(path, flags, mode)) }
int open64(const char *path, int flags, ...) { WITH_MODE(faulty_open(path, flags, mode)) }
int openat(int directory, const char *path, int flags, ...) { WITH_MODE(faulty_openat(directory, path, flags, mode)) }
int openat64(int directory, const char *path, int flags, ...) { WITH_MODE(faulty_openat(directory, path, flags, mode)) }
