// Preloaded by request_cost.py, to stop a running node's clocks, and so its timers.
// The file STOPPED_CLOCK has, by clock id, the nanosecond at which that clock stops, or 0.
// RUSTIX_CLOCK is the offset in the program of rustix's pointer to `clock_gettime`, which bypasses libc and libfaketime.

#define _GNU_SOURCE
#include <fcntl.h>
#include <link.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/epoll.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

enum { CLOCKS = CLOCK_BOOTTIME + 1, SECOND_NS = 1000000000 };

// Set only on the runtime's thread. Others wait for absolute times, and would spin.
static _Thread_local const volatile int64_t *stops_ns;

int clock_gettime(clockid_t clock, struct timespec *now) {
    int status = syscall(SYS_clock_gettime, clock, now);
    int64_t stop_ns = stops_ns && clock >= 0 && clock < CLOCKS ? stops_ns[clock] : 0;
    if (status == 0 && stop_ns && now->tv_sec * SECOND_NS + now->tv_nsec > stop_ns) {
        *now = (struct timespec){stop_ns / SECOND_NS, stop_ns % SECOND_NS};
    }
    return status;
}

static void take_over_clocks(void) {
    stops_ns = mmap(NULL, CLOCKS * sizeof *stops_ns, PROT_READ, MAP_SHARED, open(STOPPED_CLOCK, O_RDONLY | O_CLOEXEC), 0);
    if (stops_ns == MAP_FAILED) {
        perror(STOPPED_CLOCK);
        abort();
    }
    *(void **)(_r_debug.r_map->l_addr + RUSTIX_CLOCK) = clock_gettime;
}

// The next timer never comes nearer, so the runtime would wake for it again and again.
int epoll_wait(int epoll, struct epoll_event *events, int events_max, int timeout_ms) {
    if (!stops_ns) take_over_clocks();
    return epoll_pwait(epoll, events, events_max, timeout_ms > 0 && stops_ns[CLOCK_MONOTONIC] ? -1 : timeout_ms, NULL);
}
