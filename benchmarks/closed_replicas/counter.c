/* A library for LD_PRELOAD that counts how often processes open a replica, and sync a file.

   COUNTER_FILE names a file with a `struct counts`, which all the processes share.

   A process opens a database's WAL index with its first connection, and closes it with its last.
   So that file counts each opening of a replica once, also if it only serves a read. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

/* The function of the C library that this library replaces. */
#define REAL(name) \
    ({ static __typeof__(&name) real; if (!real) real = dlsym(RTLD_NEXT, #name); real; })
#define COUNT(field) __atomic_fetch_add(&counts->field, 1, __ATOMIC_RELAXED)

static struct counts { int64_t opens, syncs; } early, *counts = &early;

__attribute__((constructor)) static void start(void) {
    int fd = REAL(open)(getenv("COUNTER_FILE"), O_RDWR);
    counts = mmap(NULL, sizeof *counts, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    if (counts == MAP_FAILED) abort();
    close(fd);
}

#define OPEN(name) \
    int name(const char *path, int flags, ...) { \
        va_list rest; \
        va_start(rest, flags); \
        int has_mode = flags & O_CREAT || (flags & O_TMPFILE) == O_TMPFILE; \
        int fd = REAL(name)(path, flags, has_mode ? va_arg(rest, int) : 0); \
        va_end(rest); \
        if (fd >= 0 && strstr(path, "/store.db-shm")) COUNT(opens); \
        return fd; \
    }

OPEN(open)
OPEN(open64)
int fsync(int fd) { COUNT(syncs); return REAL(fsync)(fd); }
int fdatasync(int fd) { COUNT(syncs); return REAL(fdatasync)(fd); }
