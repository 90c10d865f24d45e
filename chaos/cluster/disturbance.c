/* LD_PRELOAD shim: disks that are slow or report that they are full, a wall clock that is wrong, and bad DNS.
 *
 * The file that $DISTURBANCE names holds the numbers of the enum below. Each has eight bytes, and may change at any
 * time. The file is mapped at the first call, so that reading it is cheap. Monotonic clocks stay right, as they do on
 * a machine whose clock is set. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <limits.h>
#include <netdb.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/statvfs.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

enum { SYNC_DELAY_US, CLOCK_AHEAD_NS, DISK_FULL, LOOKUP_DELAY_US, LOOKUPS_FAIL, WRITE_AHEAD_DELAY_US, NUMBERS };
/* A delayed call checks this often whether its fault was healed. */
enum { WAIT_STEP_US = 200000 };
static const int64_t NOTHING[NUMBERS];

static const volatile int64_t *disturbance(void) {
    static const volatile int64_t *mapped;
    if (mapped != NULL) return mapped;
    const char *path = getenv("DISTURBANCE");
    int file = path == NULL ? -1 : open(path, O_RDONLY | O_CLOEXEC);
    void *found = file < 0 ? MAP_FAILED : mmap(NULL, sizeof NOTHING, PROT_READ, MAP_SHARED, file, 0);
    if (file >= 0) close(file);
    mapped = found == MAP_FAILED ? NOTHING : found;
    return mapped;
}

static void wait_for(int delay) {
    int64_t left_us;
    for (int64_t waited_us = 0; (left_us = disturbance()[delay] - waited_us) > 0; waited_us += WAIT_STEP_US)
        usleep((useconds_t)(left_us < WAIT_STEP_US ? left_us : WAIT_STEP_US));
}

#define SLOW(name)                                                  \
    int name(int descriptor) {                                      \
        static int (*real)(int);                                    \
        if (real == NULL) real = (int (*)(int))dlsym(RTLD_NEXT, #name); \
        wait_for(SYNC_DELAY_US);                                    \
        return real(descriptor);                                    \
    }

SLOW(fsync)
SLOW(fdatasync)

static int is_write_ahead_file(int descriptor) {
    char link[32], path[PATH_MAX] = "";
    snprintf(link, sizeof link, "/proc/self/fd/%d", descriptor);
    return readlink(link, path, sizeof path - 1) > 0 && strcmp(basename(path), WRITE_AHEAD) == 0;
}

ssize_t pwrite64(int descriptor, const void *data, size_t size, off64_t offset) {
    static __typeof__(pwrite64) *real;
    if (real == NULL) real = (__typeof__(pwrite64) *)dlsym(RTLD_NEXT, "pwrite64");
    if (disturbance()[WRITE_AHEAD_DELAY_US] && is_write_ahead_file(descriptor)) wait_for(WRITE_AHEAD_DELAY_US);
    return real(descriptor, data, size, offset);
}

int clock_gettime(clockid_t clock, struct timespec *now) {
    static int (*real)(clockid_t, struct timespec *);
    if (real == NULL) real = (int (*)(clockid_t, struct timespec *))dlsym(RTLD_NEXT, "clock_gettime");
    int failed = real(clock, now);
    int64_t ahead = disturbance()[CLOCK_AHEAD_NS];
    if (failed || ahead == 0 || (clock != CLOCK_REALTIME && clock != CLOCK_REALTIME_COARSE)) return failed;
    int64_t sum = (int64_t)now->tv_sec * 1000000000 + now->tv_nsec + ahead;
    now->tv_sec = sum / 1000000000;
    now->tv_nsec = sum % 1000000000;
    return 0;
}

time_t time(time_t *out) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    if (out != NULL) *out = now.tv_sec;
    return now.tv_sec;
}

int gettimeofday(struct timeval *restrict out, void *restrict zone) {
    struct timespec now;
    (void)zone;
    clock_gettime(CLOCK_REALTIME, &now);
    out->tv_sec = now.tv_sec;
    out->tv_usec = now.tv_nsec / 1000;
    return 0;
}

#define FULL(name, shape)                                           \
    int name(const char *path, struct shape *found) {               \
        static int (*real)(const char *, struct shape *);           \
        if (real == NULL) real = (int (*)(const char *, struct shape *))dlsym(RTLD_NEXT, #name); \
        int failed = real(path, found);                             \
        if (!failed && disturbance()[DISK_FULL]) found->f_bfree = found->f_bavail = 0; \
        return failed;                                              \
    }

FULL(statvfs, statvfs)
FULL(statvfs64, statvfs64)

/* Both names of disturbances.py stand for loopback. Only the one that plays a name in DNS is disturbed. */
int getaddrinfo(const char *name, const char *service, const struct addrinfo *hints, struct addrinfo **found) {
    static __typeof__(getaddrinfo) *real;
    if (real == NULL) real = (__typeof__(getaddrinfo) *)dlsym(RTLD_NEXT, "getaddrinfo");
    if (name == NULL || (hints != NULL && hints->ai_flags & AI_NUMERICHOST)) return real(name, service, hints, found);
    int is_in_dns = strcmp(name, NAME_IN_DNS) == 0;
    if (is_in_dns) {
        wait_for(LOOKUP_DELAY_US);
        if (disturbance()[LOOKUPS_FAIL]) return EAI_AGAIN;
    }
    if (is_in_dns || strcmp(name, NAME_IN_HOSTS_FILE) == 0) name = "127.0.0.1";
    return real(name, service, hints, found);
}
