/* Becomes another program, in surroundings like those of macOS: /proc is empty, sync_file_range is missing, and the
 * soft limit of open files is 256. The program is PROGRAM if that is defined, or else the first argument. With
 * KEEP_PROC, /proc stays, for tests whose preloaded library reads it. Link it statically, so that it ignores that library.
 */
#define _GNU_SOURCE
#include <err.h>
#include <errno.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <sched.h>
#include <stddef.h>
#include <sys/mount.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

int main(int count, char **words) {
#ifdef PROGRAM
    (void)count;
    const char *program = PROGRAM;
#else
    if (count < 2) errx(2, "usage: launch PROGRAM [ARGUMENT...]");
    const char *program = *++words;
#endif
#ifndef KEEP_PROC
    /* A program can find its own file on macOS, too. */
    if (unshare(CLONE_NEWNS) || mount(NULL, "/", NULL, MS_REC | MS_PRIVATE, NULL) ||
        mount("none", "/proc", "tmpfs", 0, NULL) || mkdir("/proc/self", 0755) || symlink(program, "/proc/self/exe"))
        err(2, "cannot hide /proc");
#endif
    struct rlimit files;
    if (getrlimit(RLIMIT_NOFILE, &files)) err(2, "cannot read the limit of open files");
    files.rlim_cur = 256;
    if (setrlimit(RLIMIT_NOFILE, &files)) err(2, "cannot limit the open files");

    struct sock_filter rules[] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_sync_file_range, 0, 1),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ERRNO | ENOSYS),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
    };
    struct sock_fprog filter = {sizeof rules / sizeof *rules, rules};
    if (prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, &filter)) err(2, "cannot take sync_file_range away");
    execv(program, words);
    err(2, "cannot run %s", program);
}
