/* Asks Linux which pages of a mapping can be read without a fault. Unlike mincore, reading /proc/self/pagemap is allowed
 * by every system call filter. The process keeps one descriptor for it. */
#ifndef NOKV_PAGEMAP_H
#define NOKV_PAGEMAP_H
#include <fcntl.h>
#include <stdint.h>
#include <sys/stat.h>
#include <unistd.h>

static int nokv_pagemap = -1;
static struct stat nokv_pagemap_identity;

/* A daemon may have closed all its descriptors, and given the number to another file. */
static int nokv_pagemap_is_ours(void) {
    struct stat now;
    return fstat(nokv_pagemap, &now) == 0 && now.st_dev == nokv_pagemap_identity.st_dev && now.st_ino == nokv_pagemap_identity.st_ino;
}

/* Open the file, also in the child of a fork. An emulator's file describes other addresses, so test it on the stack. */
static void nokv_pagemap_open(uint64_t page_bytes) {
    uint64_t entry = 0;
    int fd;
    if (nokv_pagemap >= 0 && nokv_pagemap_is_ours()) close(nokv_pagemap);
    fd = open("/proc/self/pagemap", O_RDONLY | O_CLOEXEC);
    if (fd >= 0 && fd <= STDERR_FILENO) {       /* keep out of the place of a standard stream that is closed */
        int moved = fcntl(fd, F_DUPFD_CLOEXEC, STDERR_FILENO + 1);
        close(fd);
        fd = moved;
    }
    if (fd >= 0 && (fstat(fd, &nokv_pagemap_identity) != 0 ||
                    pread(fd, &entry, 8, (off_t)((uintptr_t)&entry / page_bytes * 8)) != 8 || !(entry >> 63))) {
        close(fd);
        fd = -1;
    }
    nokv_pagemap = fd;
}

/* Set a bit in `present` for each of the 64 units of 4 KiB from `start` on that is mapped. Return 0 if that is not known. */
static int nokv_pagemap_read(const uint8_t* start, uint64_t page_bytes, uint64_t* present) {
    const int shift = __builtin_ctzll(page_bytes) - 12;
    const ssize_t size = 8 * (64 >> shift);
    uint64_t entries[64];
    if (nokv_pagemap >= 0 && !nokv_pagemap_is_ours()) nokv_pagemap_open(page_bytes);
    if (nokv_pagemap < 0 || pread(nokv_pagemap, entries, (size_t)size, (off_t)((uintptr_t)start / page_bytes * 8)) != size) return 0;
    *present = 0;
    for (int unit = 0; unit < 64; unit++) *present |= entries[unit >> shift] >> 63 << unit;
    return 1;
}
#endif
