/*
 * For LD_PRELOAD: moves all clocks of a process ahead. The file DECKLOG_SOAK_CLOCK has the seconds, as one 64-bit number.
 * The kernel's clocks stay as they are, so a deadline that is passed to it is moved back again.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <linux/futex.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static const volatile int64_t *seconds_ahead;
static int (*real_clock_gettime)(clockid_t, struct timespec *);
static long (*real_syscall)(long, ...);

__attribute__((constructor)) static void begin(void) {
    real_clock_gettime = dlsym(RTLD_NEXT, "clock_gettime");
    real_syscall = dlsym(RTLD_NEXT, "syscall");
    int file = open(getenv("DECKLOG_SOAK_CLOCK"), O_RDONLY);
    seconds_ahead = mmap(NULL, sizeof *seconds_ahead, PROT_READ, MAP_SHARED, file, 0);
    if (seconds_ahead == MAP_FAILED) abort();
    close(file);
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    int result = real_clock_gettime(clock, time);
    int is_cpu_time = clock < 0 || clock == CLOCK_PROCESS_CPUTIME_ID || clock == CLOCK_THREAD_CPUTIME_ID;
    if (result == 0 && !is_cpu_time) time->tv_sec += *seconds_ahead;
    return result;
}

/* Rust's standard library waits for a deadline in this way. All other waits of the server are for a duration. */
long syscall(long number, ...) {
    long given[6];
    va_list list;
    va_start(list, number);
    for (int place = 0; place < 6; place++) given[place] = va_arg(list, long);
    va_end(list);
    struct timespec deadline;
    if (number == SYS_futex && ((int)given[1] & FUTEX_CMD_MASK) == FUTEX_WAIT_BITSET && given[3]) {
        deadline = *(const struct timespec *)given[3];
        deadline.tv_sec -= *seconds_ahead;
        if (deadline.tv_sec < 0) deadline.tv_sec = 0;
        given[3] = (long)&deadline;
    }
    return real_syscall(number, given[0], given[1], given[2], given[3], given[4], given[5]);
}
