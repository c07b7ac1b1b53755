// For LD_PRELOAD: adds seconds to the time of day. They are the target of the link that DECKLOG_CLOCK_LINK names.
#define _GNU_SOURCE
#include <errno.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int clock_gettime(clockid_t clock, struct timespec *time) {
    int result = syscall(SYS_clock_gettime, clock, time), error = errno;
    const char *link = getenv("DECKLOG_CLOCK_LINK");
    char seconds[32] = {0};
    if (result == 0 && clock == CLOCK_REALTIME && link && readlink(link, seconds, sizeof seconds - 1) > 0) {
        time->tv_sec += atol(seconds);
    }
    errno = error;
    return result;
}
