/* A preloaded library that reports each sync to `on_sync`. It then makes the system call, unless it got an error. */
#define _GNU_SOURCE
#include <errno.h>
#include <stddef.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <unistd.h>

int (*on_sync)(const char* call, int fd, size_t address, size_t size);

static int fails(const char* call, int fd, size_t address, size_t size) {
    int error = on_sync ? on_sync(call, fd, address, size) : 0;
    if (error) errno = error;
    return error;
}

int fsync(int fd) {
    return fails("fsync", fd, 0, 0) ? -1 : syscall(SYS_fsync, fd);
}

int fdatasync(int fd) {
    return fails("fdatasync", fd, 0, 0) ? -1 : syscall(SYS_fdatasync, fd);
}

int msync(void* address, size_t size, int flags) {
    if (flags & MS_SYNC && fails("msync", -1, (size_t)address, size)) return -1;
    return syscall(SYS_msync, address, size, flags);
}
