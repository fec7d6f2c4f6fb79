/* Shifts the time of day of a process by the number of seconds in the first eight bytes of the file that CLOCK_FILE names, which may
 * change at any time. A number from STOPPED_MIN on is the time of day itself, which then stands still. What time spans are measured with
 * is passed on as it is. Preloaded by tests/support/clock.rs.
 *
 * No library of the machine is called on the way to the kernel: the allocator asks for the time before there is anything to call. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

#define STOPPED_MIN 1000000000

static long long setting(void)
{
    static const long long none;
    static const volatile long long *seconds;
    if (!seconds) {
        const char *path = getenv("CLOCK_FILE");
        int file = path ? open(path, O_RDONLY | O_CLOEXEC) : -1;
        void *mapped = file < 0 ? MAP_FAILED : mmap(NULL, sizeof none, PROT_READ, MAP_SHARED, file, 0);
        seconds = mapped == MAP_FAILED ? &none : mapped;
    }
    return *seconds;
}

int clock_gettime(clockid_t id, struct timespec *now)
{
    int result = syscall(SYS_clock_gettime, id, now);
    if (result == 0 && (id == CLOCK_REALTIME || id == CLOCK_REALTIME_COARSE)) {
        long long seconds = setting();
        if (seconds >= STOPPED_MIN)
            *now = (struct timespec){ 0 };
        now->tv_sec += seconds;
    }
    return result;
}

int gettimeofday(struct timeval *now, void *zone)
{
    struct timespec precise;
    (void)zone;
    clock_gettime(CLOCK_REALTIME, &precise);
    now->tv_sec = precise.tv_sec;
    now->tv_usec = precise.tv_nsec / 1000;
    return 0;
}

time_t time(time_t *copy)
{
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    if (copy)
        *copy = now.tv_sec;
    return now.tv_sec;
}
