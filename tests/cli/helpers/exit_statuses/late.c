// A preload library that delays the `rows` thread in closing its database, and the process exit even longer.
// This reproduces the timing of a busy machine.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <pthread.h>
#include <string.h>
#include <unistd.h>

static __thread int is_late;

int pthread_setname_np(pthread_t thread, const char *name) { is_late = !strcmp(name, "rows"); return 0; }

int pthread_mutex_lock(pthread_mutex_t *mutex) {
    static int (*lock)(pthread_mutex_t *);
    if (!lock) lock = dlsym(RTLD_NEXT, "pthread_mutex_lock");
    if (is_late) { is_late = 0; usleep(300000); }
    return lock(mutex);
}

__attribute__((destructor)) static void end(void) { usleep(600000); }
