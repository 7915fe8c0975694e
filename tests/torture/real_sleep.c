/* Preloaded before libfaketime. Its version 0.9.10 shifts the deadline of a sleep on the monotonic clock even if that
   clock is not faked, so that Python's time.sleep fails with EINVAL. */
#define _GNU_SOURCE
#include <errno.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int clock_nanosleep(clockid_t clock, int flags, const struct timespec *request, struct timespec *remaining) {
    return syscall(SYS_clock_nanosleep, clock, flags, request, remaining) ? errno : 0;
}
