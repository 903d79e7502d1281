/* A clock that gives every thread of a large mesh a CPU of its own. fair_clock.py loads it with LD_PRELOAD.
 *
 * If R threads are ready to run on C cores, each gets C/R of a core. This clock then runs at C/R of real time, so each
 * thread gets one second of CPU time per second of the clock. The C library's clocks, and the timed waits of Python,
 * libuv and libzmq, follow it. CLOCK_MONOTONIC_RAW and select() keep real time, for the benchmark script.
 *
 * The library does nothing until fair_start() is called. Processes that are forked afterwards share the clock.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <math.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <pthread.h>
#include <semaphore.h>
#include <stdint.h>
#include <stdio.h>
#include <sys/epoll.h>
#include <sys/mman.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

#define SECOND 1000000000LL
#define SAMPLE_NS 10000000
#define ANCHORS 4096 /* A ring of this size lets readers do without a lock, even if they are preempted for 40 s. */
#define GROWTH 3.0 /* The rate grows by at most e^3 per real second, so a sleeper knows when it must look again. */
#define NEXT(name) static __typeof__(name) *next; if (!next) next = dlsym(RTLD_NEXT, #name)

/* An anchor has the time of both clocks at a change of the rate. */
typedef struct { int64_t real, fair; double rate; } anchor;
static struct { uint32_t latest; int64_t to_wall; anchor anchors[ANCHORS]; } *shared;
static int64_t last; /* keeps the clock of one process monotonic */

static int64_t ns(const struct timespec *t) { return t->tv_sec * SECOND + t->tv_nsec; }
static struct timespec spec(int64_t t) { return (struct timespec){t / SECOND, t % SECOND}; }
static anchor latest(void) { return shared->anchors[__atomic_load_n(&shared->latest, __ATOMIC_ACQUIRE) % ANCHORS]; }
static int is_wall(clockid_t id) { return id == CLOCK_REALTIME || id == CLOCK_REALTIME_COARSE; }
static int is_steady(clockid_t id) { return id == CLOCK_MONOTONIC || id == CLOCK_MONOTONIC_COARSE || id == CLOCK_BOOTTIME; }
static int64_t deadline(clockid_t id, const struct timespec *t) { return ns(t) - (is_wall(id) ? shared->to_wall : 0); }

static int64_t real(clockid_t id) {
    NEXT(clock_gettime);
    struct timespec t;
    next(id, &t);
    return ns(&t);
}

static int64_t fair(void) {
    anchor a = latest();
    int64_t now = a.fair + (int64_t)((real(CLOCK_MONOTONIC) - a.real) * a.rate);
    int64_t seen = __atomic_load_n(&last, __ATOMIC_RELAXED);
    while (now > seen && !__atomic_compare_exchange_n(&last, &seen, now, 1, __ATOMIC_RELAXED, __ATOMIC_RELAXED)) {}
    return now > seen ? now : seen;
}

/* Returns the real nanoseconds for which a thread may sleep without passing "until", or 0 once that time has come. */
static int64_t slice(int64_t until) {
    double left = (until - fair()) / 1e9;
    if (left <= 0) return 0;
    return (int64_t)(1e9 * fmax(left, log1p(GROWTH * left / latest().rate) / GROWTH)) + 20000;
}

int clock_gettime(clockid_t id, struct timespec *t) {
    NEXT(clock_gettime);
    if (!shared || !(is_wall(id) || is_steady(id))) return next(id, t);
    *t = spec(fair() + (is_wall(id) ? shared->to_wall : 0));
    return 0;
}

int gettimeofday(struct timeval *restrict t, void *restrict zone) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    *t = (struct timeval){now.tv_sec, now.tv_nsec / 1000};
    return 0;
}

#define WAIT_MS(call) \
    if (!shared || ms <= 0) return call; \
    for (int64_t until = fair() + ms * 1000000LL; (ms = (slice(until) + 999999) / 1000000);) { \
        int ready = call; \
        if (ready) return ready; \
    } \
    return 0

int epoll_wait(int fd, struct epoll_event *e, int n, int ms) { NEXT(epoll_wait); WAIT_MS(next(fd, e, n, ms)); }
int epoll_pwait(int fd, struct epoll_event *e, int n, int ms, const sigset_t *s) { NEXT(epoll_pwait); WAIT_MS(next(fd, e, n, ms, s)); }
int poll(struct pollfd *fds, nfds_t n, int ms) { NEXT(poll); WAIT_MS(next(fds, n, ms)); }

int clock_nanosleep(clockid_t id, int flags, const struct timespec *t, struct timespec *left) {
    NEXT(clock_nanosleep);
    if (!shared) return next(id, flags, t, left);
    for (int64_t until = flags & TIMER_ABSTIME ? deadline(id, t) : fair() + ns(t), step; (step = slice(until));) {
        struct timespec pause = spec(step);
        int error = next(CLOCK_MONOTONIC, 0, &pause, NULL);
        if (error) return error;
    }
    return 0;
}

int sem_clockwait(sem_t *sem, clockid_t id, const struct timespec *t) {
    NEXT(sem_clockwait);
    if (!shared) return next(sem, id, t);
    for (int64_t until = deadline(id, t);;) {
        int64_t step = slice(until);
        struct timespec at = spec(real(CLOCK_MONOTONIC) + step);
        int failed = next(sem, CLOCK_MONOTONIC, &at);
        if (!failed || errno != ETIMEDOUT || !step) return failed;
    }
}

int sem_timedwait(sem_t *sem, const struct timespec *t) { return sem_clockwait(sem, CLOCK_REALTIME, t); }

/* Python waits here for the interpreter lock. An early timeout does no harm. */
int pthread_cond_timedwait(pthread_cond_t *cond, pthread_mutex_t *mutex, const struct timespec *t) {
    static __typeof__(pthread_cond_timedwait) *next;
    if (!next) next = dlvsym(RTLD_NEXT, "pthread_cond_timedwait", "GLIBC_2.3.2");
    if (!next) next = dlsym(RTLD_NEXT, "pthread_cond_timedwait");
    if (!shared) return next(cond, mutex, t);
    clockid_t id = ns(t) > shared->to_wall ? CLOCK_REALTIME : CLOCK_MONOTONIC;
    struct timespec at = spec(real(id) + slice(deadline(id, t)));
    return next(cond, mutex, &at);
}

/* The kernel's timers keep real time, so the one that can end a connection is switched off. */
int setsockopt(int fd, int level, int name, const void *value, socklen_t size) {
    NEXT(setsockopt);
    return shared && level == IPPROTO_TCP && name == TCP_USER_TIMEOUT ? 0 : next(fd, level, name, value, size);
}

/* Adjusts the rate to a moving average of the machine's threads that are ready to run, other than this one. */
static void *steer(void *unused) {
    int file = open("/proc/loadavg", O_RDONLY);
    int cores = sysconf(_SC_NPROCESSORS_ONLN);
    for (double ready = cores;;) {
        usleep(SAMPLE_NS / 1000);
        char text[128] = {0};
        int running = 1;
        if (pread(file, text, sizeof text - 1, 0) > 0) sscanf(text, "%*s %*s %*s %d", &running);
        ready += 0.3 * (fmax(running - 1, cores) - ready);
        anchor a = latest();
        int64_t now = real(CLOCK_MONOTONIC);
        double rate = fmin(cores / ready, a.rate * exp(GROWTH * (now - a.real) / 1e9));
        shared->anchors[(shared->latest + 1) % ANCHORS] = (anchor){now, a.fair + (int64_t)((now - a.real) * a.rate), rate};
        __atomic_store_n(&shared->latest, shared->latest + 1, __ATOMIC_RELEASE);
    }
}

/* Returns 0, or the number of an error. */
int fair_start(void) {
    __typeof__(shared) made = mmap(NULL, sizeof *shared, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    if (made == MAP_FAILED) return errno;
    int64_t now = real(CLOCK_MONOTONIC);
    made->to_wall = real(CLOCK_REALTIME) - now;
    made->anchors[0] = (anchor){now, now, 1.0};
    shared = made;
    pthread_t thread;
    return pthread_create(&thread, NULL, steer, NULL);
}
