/* Two ways to ask Linux which pages of a mapping can be read without the disk.
 *
 * mincore reports the page cache, but a system call filter may forbid it. /proc/self/pagemap reports only the pages that
 * this process has touched, and every filter allows reading it. The process keeps one descriptor for that file.
 *
 * The file has an entry of 8 bytes for each page of the address space, whose bit 63 is set if the page is present. Results
 * here are in units of 4 KiB (2 ** 12 bytes) whatever the page size, and a page has 2 ** `shift` units. */
#ifndef NOKV_PAGEMAP_H
#define NOKV_PAGEMAP_H
#include <fcntl.h>
#include <stdint.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <unistd.h>
#include "platform.h"
#include "sandbox.h"

static int nokv_pagemap = -1;
static struct stat nokv_pagemap_identity;

/* Return 1 if the descriptor still refers to the file that was opened.
 * A daemon may have closed all its descriptors, and given the number to another file. */
static int nokv_pagemap_is_ours(void) {
    struct stat now;
    return fstat(nokv_pagemap, &now) == 0 && now.st_dev == nokv_pagemap_identity.st_dev && now.st_ino == nokv_pagemap_identity.st_ino;
}

/* Open the file, also in the child of a fork. An emulator's file describes other addresses, so test it on the stack. */
static void nokv_pagemap_open(uint64_t page_bytes) {
    uint64_t entry = 0;
    int fd;
    if (!NOKV_LINUX) return;
    if (nokv_pagemap >= 0 && nokv_pagemap_is_ours()) close(nokv_pagemap);
    fd = open("/proc/self/pagemap", O_RDONLY | O_CLOEXEC);
    if (fd >= 0 && fd <= STDERR_FILENO) {       /* keep out of the place of a standard stream that is closed */
        int moved = fcntl(fd, F_DUPFD_CLOEXEC, STDERR_FILENO + 1);
        close(fd);
        fd = moved;
    }
    /* Remember which file this is, and read the entry of the page that holds `entry` itself, which must be present. */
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

/* Set a bit in `present` for each of up to 64 units of 4 KiB that is in the page cache. Return 0 if that is not known.
 * The process must own the file, because Linux may report all pages of another user's file as cached. */
static int nokv_page_cache_read(const uint8_t* start, uint32_t units, uint64_t page_bytes, uint64_t* present) {
#if NOKV_LINUX
    const int shift = __builtin_ctzll(page_bytes) - 12;
    unsigned char flags[64];
    if (!nokv_unfiltered() || mincore((void*)start, (size_t)units << 12, flags) != 0) return 0;
    *present = 0;
    for (uint32_t unit = 0; unit < units; unit++) *present |= (uint64_t)(flags[unit >> shift] & 1) << unit;
    return 1;
#else
    (void)start; (void)units; (void)page_bytes; (void)present;
    return 0;
#endif
}

/* Return 1 if mincore can be trusted.
 * An emulator may report every page as cached, so ask about one that has never been touched. */
static int nokv_page_cache_is_visible(uint64_t page_bytes) {
    uint64_t present = 1;
    void* page = mmap(NULL, page_bytes, PROT_READ, MAP_PRIVATE | MAP_ANON, -1, 0);
    if (page == MAP_FAILED) return 0;
    nokv_page_cache_read(page, 1, page_bytes, &present);
    munmap(page, page_bytes);
    return !present;
}
#endif
