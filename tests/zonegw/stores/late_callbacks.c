/* Preloaded, it holds up a callback of librados before each of its first locks, as a busy machine may. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <pthread.h>
#include <unistd.h>

static _Atomic pthread_t held; /* the other threads must get ahead */
static __thread int locks_left;

/* Each callback of librbd begins with this call. */
int rados_aio_get_return_value(void *completion) {
    int (*real)(void *) = dlsym(dlopen("librados.so.2", RTLD_LAZY), "rados_aio_get_return_value");
    held = pthread_self();
    locks_left = 30;
    return real(completion);
}

int pthread_mutex_lock(pthread_mutex_t *mutex) {
    static int (*real)(pthread_mutex_t *);
    if (!real)
        real = dlsym(RTLD_NEXT, "pthread_mutex_lock");
    if (held == pthread_self() && locks_left-- > 0)
        usleep(3000);
    return real(mutex);
}
