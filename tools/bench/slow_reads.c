// A library for LD_PRELOAD that counts and delays the file reads of a node, except for those of
// flushes and compactions. The file $SLOW_READS contains a `struct shared`.

#define _GNU_SOURCE
#include <err.h>
#include <fcntl.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <unistd.h>

static volatile struct shared { int64_t delay_us, reads; } *shared;

__attribute__((constructor)) static void map_file(void) {
    int file = open(getenv("SLOW_READS"), O_RDWR);
    shared = mmap(NULL, sizeof *shared, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    if (shared == MAP_FAILED) err(1, "SLOW_READS");
    close(file);
}

ssize_t pread(int file, void *buffer, size_t size, off_t offset) {
    char thread[16] = "";
    prctl(PR_GET_NAME, thread);
    if (!strstr(thread, "rocksdb")) {
        __atomic_add_fetch(&shared->reads, 1, __ATOMIC_RELAXED);
        if (shared->delay_us) usleep(shared->delay_us);
    }
    return syscall(SYS_pread64, file, buffer, size, offset);
}

ssize_t pread64(int, void *, size_t, off64_t) __attribute__((alias("pread")));
