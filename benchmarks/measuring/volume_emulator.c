/* A library for LD_PRELOAD that makes the files below one folder as slow as a cloud volume.

   VOLUME_FOLDER names the folder. VOLUME_CONTROL names a file with a `struct control`, through
   which volume_emulator.py sets the limits and reads the counts. Each process has its own volume.

   A write marks blocks of 4 KiB as dirty. A sync does the real sync, and then waits until the
   volume would have written the dirty blocks. Each run of adjacent blocks is one I/O of at most
   256 KiB, and I/Os overlap as far as the two rates allow. For a directory, or a file whose size
   has changed, a commit of the file system's journal follows: one more I/O and one more latency,
   which concurrent syncs share, as in ext4. Blocks that stay dirty for 30 s are written in the
   background. Reads and writes through mmap are not delayed. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <pthread.h>
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

#define BLOCK 4096
#define BLOCKS_PER_IO 64
#define JOURNAL_BYTES (3 * BLOCK)
#define DESCRIPTORS 131072
#define BUCKETS 16384
#define BURST_S 0.02 /* an idle volume saves up at most this much of its rates */
#define DIRTY_MAX_S 30.0

/* The function of the C library that this library replaces. */
#define REAL(name) \
    ({ static __typeof__(&name) real; if (!real) real = dlsym(RTLD_NEXT, #name); real; })

struct control {
    int64_t latency_us, ios_per_s, bytes_per_s; /* a latency of 0 delays nothing */
    int64_t syncs, ios, bytes;
};

struct file {
    struct file *next; /* in its bucket */
    dev_t device;
    ino_t inode;
    off_t size;
    int is_resized, is_directory;
    uint64_t *dirty; /* a bit for each block; only the words from `low` to `high` have any */
    size_t words, low, high;
    double dirty_since;
};

static struct control *control;
static const char *folder;
static struct file *by_descriptor[DESCRIPTORS], *buckets[BUCKETS], elsewhere;
static pthread_mutex_t mutex = PTHREAD_MUTEX_INITIALIZER;
static double busy_until, journal_start, journal_end;
static int has_flusher;

static void lock(void) { pthread_mutex_lock(&mutex); }
static void unlock(void) { pthread_mutex_unlock(&mutex); }
static double max(double a, double b) { return a > b ? a : b; }

static double now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

static void sleep_until(double end) {
    struct timespec time = {(time_t)end, (long)((end - (time_t)end) * 1e9)};
    if (end > now())
        while (clock_nanosleep(CLOCK_MONOTONIC, TIMER_ABSTIME, &time, NULL) == EINTR) {}
}

/* Without the two variables, the library passes every call on. */
__attribute__((constructor)) static void start(void) {
    const char *path = getenv("VOLUME_CONTROL");
    int fd = path ? open(path, O_RDWR) : -1;
    if (fd < 0) return;
    control = mmap(NULL, sizeof *control, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    REAL(close)(fd);
    if (control == MAP_FAILED) return;
    pthread_atfork(lock, unlock, unlock);
    folder = getenv("VOLUME_FOLDER");
}

/* Under the mutex: queue I/Os at the time `at`, and return when they end. */
static double queue_ios(double at, long ios, long bytes) {
    control->ios += ios;
    control->bytes += bytes;
    if (!control->latency_us || !ios) return at;
    double seconds = max((double)ios / control->ios_per_s, (double)bytes / control->bytes_per_s);
    busy_until = max(busy_until, now() - BURST_S) + seconds;
    return max(at, busy_until) + control->latency_us / 1e6;
}

/* Under the mutex: write the dirty blocks of a file, and return when that ends. */
static double write_back(struct file *file) {
    long ios = 0, blocks = 0, run = 0;
    for (size_t word = file->low; word < file->high; word++) {
        if (!file->dirty[word]) {
            run = 0;
            continue;
        }
        for (int bit = 0; bit < 64; bit++) {
            if (file->dirty[word] >> bit & 1) {
                ios += run++ % BLOCKS_PER_IO == 0;
                blocks++;
            } else {
                run = 0;
            }
        }
        file->dirty[word] = 0;
    }
    file->low = file->high = 0;
    file->dirty_since = 0;
    return queue_ios(now(), ios, blocks * BLOCK);
}

/* Files are only ever added at the head of a bucket, so this reads the buckets without the mutex. */
static void *flush_old_blocks(void *unused) {
    for (;; sleep(1))
        for (int bucket = 0; bucket < BUCKETS; bucket++)
            for (struct file *file = buckets[bucket]; file; file = file->next) {
                if (!file->dirty_since || now() < file->dirty_since + DIRTY_MAX_S) continue;
                lock();
                double end = write_back(file);
                unlock();
                sleep_until(end - control->latency_us / 1e6);
            }
    return unused;
}

static void start_flusher(void) {
    pthread_t thread;
    sigset_t all, previous;
    sigfillset(&all); /* signals belong to the program's own threads */
    pthread_sigmask(SIG_SETMASK, &all, &previous);
    has_flusher = pthread_create(&thread, NULL, flush_old_blocks, NULL) == 0;
    pthread_sigmask(SIG_SETMASK, &previous, NULL);
}

/* Under the mutex: set the size of a file, and forget its dirty blocks past the end. */
static void set_size(struct file *file, off_t size) {
    for (size_t block = (size + BLOCK - 1) / BLOCK; block < file->high * 64; block++)
        file->dirty[block / 64] &= ~(1ULL << block % 64);
    file->size = size;
}

static struct file *find_or_add(const struct stat *status) {
    lock();
    struct file **head = &buckets[status->st_ino % BUCKETS], *file = *head;
    while (file && (file->inode != status->st_ino || file->device != status->st_dev))
        file = file->next;
    if (!file) {
        if (!(file = calloc(1, sizeof *file))) abort();
        file->device = status->st_dev;
        file->inode = status->st_ino;
        file->next = *head;
        __atomic_store_n(head, file, __ATOMIC_RELEASE);
    }
    file->is_directory = S_ISDIR(status->st_mode);
    set_size(file, status->st_size);
    if (!has_flusher) start_flusher();
    unlock();
    return file;
}

/* The file of a descriptor, or NULL if it is not on the volume. */
static struct file *file_of(int fd) {
    if (!folder || fd < 0 || fd >= DESCRIPTORS) return NULL;
    if (!by_descriptor[fd]) {
        char link[40], path[PATH_MAX];
        struct stat status;
        int error = errno;
        sprintf(link, "/proc/self/fd/%d", fd);
        ssize_t length = readlink(link, path, sizeof path), prefix = strlen(folder);
        if (length >= prefix && !memcmp(path, folder, prefix) && !fstat(fd, &status))
            by_descriptor[fd] = find_or_add(&status);
        else if (length >= 0)
            by_descriptor[fd] = &elsewhere;
        errno = error;
    }
    return by_descriptor[fd] == &elsewhere ? NULL : by_descriptor[fd];
}

/* Mark the blocks of a write as dirty. An offset of -1 means the descriptor's own position. */
static ssize_t on_written(struct file *file, int fd, off_t offset, ssize_t count) {
    if (!file || count <= 0) return count;
    if (offset < 0) offset = lseek(fd, 0, SEEK_CUR) - count;
    size_t first = offset / BLOCK, last = (offset + count - 1) / BLOCK;
    lock();
    if (last / 64 >= file->words) {
        size_t words = last / 32 + 8;
        if (!(file->dirty = realloc(file->dirty, words * 8))) abort();
        memset(file->dirty + file->words, 0, (words - file->words) * 8);
        file->words = words;
    }
    for (size_t block = first; block <= last; block++)
        file->dirty[block / 64] |= 1ULL << block % 64;
    if (!file->high || first / 64 < file->low) file->low = first / 64;
    if (last / 64 >= file->high) file->high = last / 64 + 1;
    if (offset + count > file->size) {
        file->size = offset + count;
        file->is_resized = 1;
    }
    if (!file->dirty_since) file->dirty_since = now();
    unlock();
    return count;
}

static int on_truncated(struct file *file, off_t size, int result) {
    if (!file || result) return result;
    lock();
    file->is_resized |= size != file->size;
    set_size(file, size);
    unlock();
    return result;
}

static int sync_slowly(int fd, int (*real_sync)(int)) {
    struct file *file = file_of(fd);
    if (!file) return real_sync(fd);
    lock();
    double end = write_back(file);
    if (file->is_resized || file->is_directory) {
        if (journal_start < end) { /* else it joins the commit that has not started yet */
            journal_start = max(end, journal_end);
            journal_end = queue_ios(journal_start, 1, JOURNAL_BYTES);
        }
        end = journal_end;
        file->is_resized = 0;
    }
    control->syncs++;
    unlock();
    int result = real_sync(fd), error = errno;
    sleep_until(end);
    errno = error;
    return result;
}

/* The file is looked up before the call, while it still has its previous size. */
#define WRITE(name, offset, ...) \
    { struct file *file = file_of(fd); return on_written(file, fd, offset, REAL(name)(fd, __VA_ARGS__)); }
#define TRUNCATE(name) \
    { struct file *file = file_of(fd); return on_truncated(file, size, REAL(name)(fd, size)); }

ssize_t write(int fd, const void *data, size_t n) WRITE(write, -1, data, n)
ssize_t writev(int fd, const struct iovec *parts, int n) WRITE(writev, -1, parts, n)
ssize_t pwrite(int fd, const void *data, size_t n, off_t at) WRITE(pwrite, at, data, n, at)
ssize_t pwrite64(int fd, const void *data, size_t n, off64_t at) WRITE(pwrite64, at, data, n, at)
ssize_t pwritev(int fd, const struct iovec *parts, int n, off_t at) WRITE(pwritev, at, parts, n, at)
ssize_t pwritev64(int fd, const struct iovec *parts, int n, off64_t at) WRITE(pwritev64, at, parts, n, at)
int ftruncate(int fd, off_t size) TRUNCATE(ftruncate)
int ftruncate64(int fd, off64_t size) TRUNCATE(ftruncate64)
int fsync(int fd) { return sync_slowly(fd, REAL(fsync)); }
int fdatasync(int fd) { return sync_slowly(fd, REAL(fdatasync)); }

int close(int fd) {
    if (fd >= 0 && fd < DESCRIPTORS) by_descriptor[fd] = NULL;
    return REAL(close)(fd);
}
