/* Hints to the kernel about the pages of files and mappings. Where a system lacks a hint, the function does nothing,
 * and stores fault the pages in. */
#ifndef NOKV_PAGES_H
#define NOKV_PAGES_H
#include <stddef.h>
#include <stdint.h>
#include <sys/mman.h>
#include <sys/uio.h>
#include "platform.h"
#include "sandbox.h"
#if NOKV_LINUX
#include <sys/syscall.h>
#include <unistd.h>
#ifndef MADV_POPULATE_WRITE
#define MADV_POPULATE_WRITE 23
#endif
/* Linux before 5.14 does not know this advice, and returns EINVAL even for an empty range. */
static inline int nokv_can_populate(void* page) { return madvise(page, 0, MADV_POPULATE_WRITE) == 0; }
static inline void nokv_populate(void* p, size_t size) { (void)madvise(p, size, MADV_POPULATE_WRITE); }
static inline void nokv_unmap_pages(void* p, size_t size) { (void)madvise(p, size, MADV_DONTNEED); }
#else
static inline int nokv_can_populate(void* page) { (void)page; return 0; }
static inline void nokv_populate(void* p, size_t size) { (void)p; (void)size; }
static inline void nokv_unmap_pages(void* p, size_t size) { (void)p; (void)size; }
#endif

/* Give advice for several ranges. A Linux that supports PIDFD_SELF takes them in one call, and passes them to the disk
 * together. */
static inline void nokv_advise(const struct iovec* ranges, int count, int advice) {
#if NOKV_LINUX && defined(SYS_process_madvise)
    const int pidfd_self = -10000;
    if (count > 1 && nokv_unfiltered() && syscall(SYS_process_madvise, pidfd_self, ranges, (size_t)count, advice, 0u) >= 0) return;
#endif
    for (int i = 0; i < count; i++) (void)madvise(ranges[i].iov_base, ranges[i].iov_len, advice);
}

static inline void nokv_will_need(const struct iovec* ranges, int count) { nokv_advise(ranges, count, MADV_WILLNEED); }

/* Start writeback with SYNC_FILE_RANGE_WRITE, which is only a hint. The system call is made by number, because its
 * declaration depends on feature macros that Python's headers set. */
static inline void nokv_start_writing(int fd, int64_t offset, int64_t size) {
#if NOKV_LINUX && defined(SYS_sync_file_range) && defined(__LP64__)
    (void)syscall(SYS_sync_file_range, fd, (long)offset, (long)size, 2u);
#else
    (void)fd; (void)offset; (void)size;
#endif
}
#endif
