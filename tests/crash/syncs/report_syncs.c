/* A preloaded library that reports each sync to recorder.py, and then makes the system call. */
#define _GNU_SOURCE
#include <stddef.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <unistd.h>

void (*on_sync)(const char* call, int fd, size_t address, size_t size);

int fsync(int fd) {
    if (on_sync) on_sync("fsync", fd, 0, 0);
    return syscall(SYS_fsync, fd);
}

int fdatasync(int fd) {
    if (on_sync) on_sync("fdatasync", fd, 0, 0);
    return syscall(SYS_fdatasync, fd);
}

int msync(void* address, size_t size, int flags) {
    if (on_sync && flags & MS_SYNC) on_sync("msync", -1, (size_t)address, size);
    return syscall(SYS_msync, address, size, flags);
}
