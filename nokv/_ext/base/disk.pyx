"""File system calls for nokv/env/files.py. Python's standard library lacks these, holds the GIL during them, or does not announce
when it needs the GIL again (gilhandoff.pyx).

A function that takes `at` and `name` looks `name` up in the directory `at`, and then uses `path` only in error messages.
Any thread may call these functions. The caller keeps the map or the descriptor open until the call returns.

The first half of the file is C, which makes the system calls without the GIL and reports an errno. The second half wraps it for
Python and raises OSError. Two classes own mappings: `LogMap` a writable one of a log segment, and `FileMap` a read-only one of
a table or a value file. Both register them with the SIGBUS guard (guard.pyx), so that a failing disk does not kill the process.
"""

from cpython.buffer cimport PyBUF_SIMPLE, PyBUF_WRITABLE, PyBuffer_FillInfo, PyBuffer_Release, PyObject_GetBuffer
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from cpython.exc cimport PyErr_CheckSignals
from libc.errno cimport EFAULT, EINTR, EIO, ENOENT, ENOSPC
from libc.stdint cimport int64_t, uint8_t, uint64_t
from libc.string cimport memset

from nokv._ext.threads.scheduling cimport nokv_pass

import os

from nokv._ext.base.guard cimport Guarded, check_read, find_lost, guard, is_lost, unguard
from nokv._ext.threads.gilhandoff cimport gil_away, gil_back

cdef extern from "Python.h":
    bytes PyUnicode_EncodeFSDefault(object)         # os.fsencode
    str PyUnicode_DecodeFSDefault(const char*)

cdef extern from "platform.h":
    const bint NOKV_LINUX

cdef extern from "pages.h":
    void nokv_start_writing(int fd, int64_t offset, int64_t size) noexcept nogil

cdef extern from *:
    """
    #if NOKV_LINUX
    #include <errno.h>
    #include <sys/mman.h>
    #include <sys/vfs.h>
    static int nokv_sync_range(void* p, size_t size) { return msync(p, size, MS_SYNC) == 0 ? 0 : errno; }

    /* Find the number that identifies the kind of file system which holds `path`. Return 0, or an errno. */
    static int nokv_file_system_magic(const char* path, unsigned int* magic) {
        struct statfs about;
        int failed;
        do failed = statfs(path, &about) == 0 ? 0 : errno; while (failed == EINTR);
        if (!failed) *magic = (unsigned int)about.f_type;
        return failed;
    }
    #else
    static int nokv_sync_range(void* p, size_t size) { (void)p; (void)size; return 0; }
    static int nokv_file_system_magic(const char* path, unsigned int* magic) { (void)path; *magic = 0; return 0; }
    #endif
    """
    int nokv_sync_range(void* p, size_t size) noexcept nogil
    int nokv_file_system_magic(const char* path, unsigned int* magic) noexcept nogil

cdef extern from *:
    """
    #include <dirent.h>
    #include <errno.h>
    #include <fcntl.h>
    #include <limits.h>
    #include <pthread.h>
    #include <signal.h>
    #include <stdlib.h>
    #include <string.h>
    #include <sys/ioctl.h>
    #include <sys/mman.h>
    #include <sys/stat.h>
    #include <sys/statvfs.h>
    #include <unistd.h>
    #include "sandbox.h"

    /* Open a placeholder on each of the descriptors 0 to 2 that is closed, for the reasons in nokv/env/descriptors.py. */
    static void nokv_fill_standard_descriptors(void) {
        for (int number = 0; number <= STDERR_FILENO; number++) {
            int placeholder;
            if (fcntl(number, F_GETFD) >= 0) continue;
            placeholder = open("/dev/null", O_RDONLY | O_CLOEXEC);
            if (placeholder < 0) placeholder = open("/", O_RDONLY | O_CLOEXEC);
            if (placeholder > STDERR_FILENO) close(placeholder);        /* another thread was faster */
        }
    }

    /* Like openat, but the result is never the descriptor of a standard stream. */
    #define nokv_openat(...) (nokv_fill_standard_descriptors(), openat(__VA_ARGS__))

    typedef struct nokv_identity { long long device, inode, links, changed_ns, size; } nokv_identity;

    /* Look a file up, following a symbolic link only with `follow`. Return 0, or an errno. */
    static int nokv_stat(int at, const char* path, int follow, nokv_identity* found) {
        struct stat about;
        if (fstatat(at, path, &about, follow ? 0 : AT_SYMLINK_NOFOLLOW) != 0) return errno;
        found->device = (long long)about.st_dev;
        found->inode = (long long)about.st_ino;
        found->links = (long long)about.st_nlink;
    #if NOKV_DARWIN
        found->changed_ns = (long long)about.st_ctimespec.tv_sec * 1000000000LL + about.st_ctimespec.tv_nsec;
    #else
        found->changed_ns = (long long)about.st_ctim.tv_sec * 1000000000LL + about.st_ctim.tv_nsec;
    #endif
        found->size = (long long)about.st_size;
        return 0;
    }

    /* Open a file for reading and find its size. Return the descriptor, or -errno. */
    static int nokv_open_file(int at, const char* path, long long* size) {
        struct stat about;
        int failed, fd;
        do fd = nokv_openat(at, path, O_RDONLY | O_CLOEXEC); while (fd < 0 && errno == EINTR);
        if (fd < 0) return -errno;
        failed = fstat(fd, &about) != 0 ? errno : S_ISDIR(about.st_mode) ? EISDIR : 0;
        if (failed) {
            close(fd);
            return -failed;
        }
        *size = (long long)about.st_size;
        return fd;
    }

    /* Find the free and the total bytes of the file system that holds `path`. Return 0, or an errno. */
    static int nokv_space(int at, const char* path, unsigned long long* free_bytes, unsigned long long* size) {
        struct statvfs about;
        int failed, fd;
        do fd = nokv_openat(at, path, O_RDONLY | O_CLOEXEC); while (fd < 0 && errno == EINTR);
        if (fd < 0) return errno;
        do failed = fstatvfs(fd, &about) == 0 ? 0 : errno; while (failed == EINTR);
        close(fd);
        if (failed) return failed;
        *free_bytes = (unsigned long long)about.f_bavail * about.f_frsize;
        *size = (unsigned long long)about.f_blocks * about.f_frsize;
        return 0;
    }

    /* Map a whole file for reading, unless it is empty. `owned` tells whether our user owns it. Return 0, or an errno. */
    static int nokv_map_file(int at, const char* path, void** base, size_t* size, int* owned) {
        long long found = 0;
        struct stat about;
        void* p;
        int failed = 0, fd = nokv_open_file(at, path, &found);
        if (fd < 0) return -fd;
        if (found) {
            p = mmap(NULL, (size_t)found, PROT_READ, MAP_SHARED, fd, 0);
            if (p == MAP_FAILED) failed = errno;
            else { *base = p; *size = (size_t)found; }
        }
        *owned = fstat(fd, &about) == 0 && about.st_uid == geteuid();
        close(fd);
        return failed;
    }

    static void nokv_unmap_file(void* base, size_t size) { if (base != NULL) munmap(base, size); }

    /* Return the number of bytes that were read, or -errno. */
    static long long nokv_read(int fd, char* into, size_t size) {
        ssize_t n;
        do n = read(fd, into, size); while (n < 0 && errno == EINTR);
        return n < 0 ? -(long long)errno : (long long)n;
    }

    /* The two syncs return 0, or an errno. The caller repeats them after EINTR, when Python's signal handlers have run. */
    static int nokv_sync_data(int fd) {
    #if NOKV_DARWIN
        if (fcntl(fd, F_FULLFSYNC) == 0) return 0;          /* fdatasync does not reach the platter there */
        if (errno != ENOTSUP && errno != EOPNOTSUPP && errno != EINVAL && errno != ENOTTY) return errno;
        return fsync(fd) == 0 ? 0 : errno;                  /* a network or foreign volume, which has no such call */
    #else
        return fdatasync(fd) == 0 ? 0 : errno;
    #endif
    }

    static int nokv_sync_directory(int at, const char* path) {
        int failed, fd = nokv_openat(at, path, O_RDONLY | O_DIRECTORY | O_CLOEXEC);
        if (fd < 0) return errno;
        failed = fsync(fd) == 0 ? 0 : errno;
        close(fd);
        return failed == EINVAL || failed == ENOTSUP ? 0 : failed;      /* some network file systems cannot sync one */
    }

    /* Extend a file to `size` with zeros. Return 0, or an errno. */
    static int nokv_write_zeros(int fd, long long size) {
        static char zeros[65536];
        struct stat about;
        long long at;
        ssize_t n;
        if (fstat(fd, &about) != 0) return errno;
        for (at = about.st_size; at < size; at += n) {
            n = pwrite(fd, zeros, size - at < (long long)sizeof zeros ? (size_t)(size - at) : sizeof zeros, (off_t)at);
            if (n <= 0) return n < 0 ? errno : EIO;
        }
        return 0;
    }

    /* Extend a file to `size`, and allocate its blocks from `start` on. Return 0, or an errno. */
    static int nokv_allocate(int fd, long long start, long long size) {
    #if !NOKV_LINUX
    #if NOKV_DARWIN
        struct stat about;
        fstore_t request = {F_ALLOCATEALL, F_PEOFPOSMODE, 0, 0, 0};
        if (fstat(fd, &about) != 0) return errno;
        request.fst_length = (off_t)size - about.st_size;
        if (request.fst_length <= 0) return 0;
        if (fcntl(fd, F_PREALLOCATE, &request) == 0) return ftruncate(fd, (off_t)size) == 0 ? 0 : errno;
        if (errno == ENOSPC || errno == EDQUOT || errno == EINTR) return errno;
    #endif
        (void)start;
        return nokv_write_zeros(fd, size);
    #else
        /* A file system undoes an allocation that a signal interrupts. If the application has a fast timer, the allocation
           would never finish. So block all signals meanwhile, except those that report a fault. */
        sigset_t blocked_signals, before;
        int failed, blocked;
        sigfillset(&blocked_signals);
        sigdelset(&blocked_signals, SIGBUS);
        sigdelset(&blocked_signals, SIGSEGV);
        sigdelset(&blocked_signals, SIGFPE);
        sigdelset(&blocked_signals, SIGILL);
        blocked = pthread_sigmask(SIG_SETMASK, &blocked_signals, &before) == 0;
        failed = posix_fallocate(fd, (off_t)start, (off_t)(size - start));
        /* Where the file system has no fallocate, glibc writes the blocks itself, and musl does not. */
        if (failed == EOPNOTSUPP || failed == ENOSYS || failed == EINVAL) failed = nokv_write_zeros(fd, size);
        if (blocked) pthread_sigmask(SIG_SETMASK, &before, NULL);
        return failed;
    #endif
    }

    /* Overwrite a range with bytes that no file system can compress or deduplicate. Return 0, or an errno. */
    static int nokv_write_noise(int fd, long long start, long long end, unsigned long long seed) {
        unsigned long long noise[2048], state = (seed << 32) + (unsigned long long)start;
        while (start < end) {
            ssize_t n;
            for (size_t i = 0; i < sizeof noise / sizeof *noise; i++) {
                /* Knuth's linear congruential generator from MMIX. Its low bits are weak, so the high ones are mixed in. */
                state = state * 6364136223846793005ULL + 1442695040888963407ULL;
                noise[i] = state ^ state >> 32;
            }
            n = pwrite(fd, noise, end - start < (long long)sizeof noise ? (size_t)(end - start) : sizeof noise, (off_t)start);
            if (n <= 0) return n < 0 ? errno : EIO;
            start += n;
        }
        return 0;
    }

    /* Extend a file from `start` to `end` so that the range takes room, even where allocating reserves nothing, as on ZFS.
       The first sector stays zero. Return 0, or an errno. */
    static int nokv_reserve_piece(int fd, long long start, long long end) {
        struct stat about;
        int failed = nokv_allocate(fd, start, end);
        if (failed) return failed;
        if (fstat(fd, &about) != 0) return errno;
        /* st_blocks counts units of 512 bytes. If they cover the file, the allocation has really reserved the room. */
        if ((long long)about.st_blocks * 512 >= end) return 0;
        return nokv_write_noise(fd, start ? start : 512, end, (unsigned long long)about.st_ino);
    }

    /* See `reserve_blocks`. Return 0, or an errno. */
    static int nokv_reserve(int fd, long long old_size, long long size, long long piece) {
        int failed = 0;
        while (old_size < size && !failed) {
            do failed = nokv_reserve_piece(fd, old_size, old_size + piece); while (failed == EINTR);
            if (!failed) old_size += piece;
        }
        if (old_size != size && ftruncate(fd, (off_t)(failed ? old_size : size)) != 0 && !failed) failed = errno;
        return failed;
    }

    /* Turn off copy-on-write for a file. */
    static void nokv_overwrite_in_place(int fd) {
    #if NOKV_LINUX
        /* These are FS_IOC_GETFLAGS, FS_IOC_SETFLAGS and FS_NOCOW_FL of linux/fs.h, which is not installed everywhere. */
        const unsigned long get_flags = _IOR('f', 1, long), set_flags = _IOW('f', 2, long);
        const int no_copy_on_write = 0x00800000;
        int flags[2] = {0, 0};          /* the kernel uses an int, but the requests state the size of a long */
        if (ioctl(fd, get_flags, flags) != 0) return;
        flags[0] |= no_copy_on_write;
        (void)ioctl(fd, set_flags, flags);
    #else
        (void)fd;
    #endif
    }

    /* Return 0 if the file still has a name, otherwise an errno. This avoids reading its times: Linux gives a file whose times a process
       has read a precise new time at its next change, and writing that makes every sync of a log a third longer. */
    static int nokv_has_name(int fd) {
        struct stat about;
    #if NOKV_LINUX && defined(STATX_NLINK)
        struct statx found;
        if (statx(fd, "", AT_EMPTY_PATH, STATX_NLINK, &found) == 0) return found.stx_nlink == 0 ? ENOENT : 0;
    #endif
        if (fstat(fd, &about) != 0) return errno;
        return about.st_nlink == 0 ? ENOENT : 0;
    }

    /* Open a directory for `nokv_next_name`. Return 0, or an errno. */
    static int nokv_begin_listing(int at, const char* path, void** listing) {
        int failed, fd;
        do fd = nokv_openat(at, path, O_RDONLY | O_DIRECTORY | O_CLOEXEC); while (fd < 0 && errno == EINTR);
        if (fd < 0) return errno;
        *listing = fdopendir(fd);
        if (*listing != NULL) return 0;
        failed = errno;
        close(fd);
        return failed;
    }

    /* Return the next name other than "." and "..". Return NULL at the end, or after an error, which `failed` then has. */
    static const char* nokv_next_name(void* listing, int* failed) {
        struct dirent* entry;
        do {
            errno = 0;
            entry = readdir((DIR*)listing);
            *failed = entry == NULL ? errno : 0;
        } while (entry != NULL && entry->d_name[0] == '.' &&
                 (entry->d_name[1] == 0 || (entry->d_name[1] == '.' && entry->d_name[2] == 0)));
        return entry == NULL ? NULL : entry->d_name;
    }

    static void nokv_end_listing(void* listing) { closedir((DIR*)listing); }

    /* Return the descriptor of a directory, or -errno. */
    static int nokv_open_directory(int at, const char* path) {
        int fd;
        do fd = nokv_openat(at, path, O_RDONLY | O_DIRECTORY | O_CLOEXEC); while (fd < 0 && errno == EINTR);
        return fd < 0 ? -errno : fd;
    }

    /* Find the status of the directory that holds `path`, and return 1 if a new file should inherit from it. Return 0 if it is
       unknown, or sticky like /tmp, where all users keep their own files. */
    static int nokv_parent(int at, const char* path, struct stat* parent) {
        const char* slash = strrchr(path, '/');
        char* name = slash == NULL ? NULL : strndup(path, slash == path ? 1 : (size_t)(slash - path));
        int known = (slash == NULL || name != NULL) && fstatat(at, name == NULL ? "." : name, parent, 0) == 0;
        free(name);
        return known && !(parent->st_mode & S_ISVTX);
    }

    /* Return the permissions of the file CURRENT of the database that contains `path`, at most three folders deep. They are the
       model for all of its files. Return 0 if there is none. */
    static mode_t nokv_database_mode(int at, const char* path) {
        char name[PATH_MAX];
        struct stat current, folder;
        size_t end = strlen(path);
        int depth;
        if (end + sizeof "CURRENT" > sizeof name) return 0;
        memcpy(name, path, end);
        for (depth = 0; depth < 4 && end > 0; depth++) {
            do end--; while (end > 0 && name[end - 1] != '/');
            strcpy(name + end, "CURRENT");
            if (fstatat(at, name, &current, 0) != 0 || !S_ISREG(current.st_mode)) continue;
            /* In a sticky directory, another user may have made a file of this name. */
            return current.st_uid == geteuid() || nokv_parent(at, name, &folder) ? (current.st_mode & 0666) | 0600 : 0;
        }
        return 0;
    }

    /* A sandbox for a service may forbid chown. Root calls it all the same, or it would lock a directory's owner out. */
    static int nokv_may_chown(void) { return geteuid() == 0 || nokv_unfiltered(); }
    static int nokv_chown(int fd, uid_t user, gid_t group) { return nokv_may_chown() ? fchown(fd, user, group) : -1; }

    /* Give the new file or directory `fd` the owner and the group of its parent, which is NULL if it is unknown or sticky.

       With `permissions`, set its mode too: that of the database's files, `model`. Without a model it keeps what the umask has left,
       as far as the parent grants the same, and the group of a directory that is set up for a group may write.
       What the user may not change, or the file system does not keep, stays as it is. */
    static void nokv_inherit(int fd, const struct stat* parent, mode_t model, int permissions) {
        struct stat own;
        mode_t mode, all;
        if (fstat(fd, &own) != 0) return;
        all = S_ISDIR(own.st_mode) ? 0777 : 0666;
        /* A directory may be entered by all who may read the model: the shift turns read bits into execute bits. */
        mode = model ? (model | (model & 0444) >> 2) & all : own.st_mode & all;
        if (parent != NULL) {
            /* The parent is set up for a group if that may write to it, and it has the setgid bit or is closed to other writers. */
            int for_group = (parent->st_mode & S_IWGRP) && ((parent->st_mode & S_ISGID) || !(parent->st_mode & S_IWOTH));
            if (!model) {
                mode = (mode & parent->st_mode) | S_IRWXU;
                if (for_group) mode |= parent->st_mode & S_IRWXG;
                mode &= all;
            }
            if (S_ISDIR(own.st_mode)) mode |= parent->st_mode & S_ISGID;
            if (own.st_uid != parent->st_uid && nokv_chown(fd, parent->st_uid, parent->st_gid) == 0) own.st_gid = parent->st_gid;
            if (own.st_gid != parent->st_gid && nokv_chown(fd, (uid_t)-1, parent->st_gid) != 0)
                /* The file keeps another group than its parent's. That group gets no more rights than all other users. */
                mode &= ~(mode_t)S_IRWXG | (mode & S_IRWXO) << 3;
        }
        if (permissions && (own.st_mode & 07777) != mode) (void)fchmod(fd, mode);
    }

    static void nokv_inherit_at(int fd, int at, const char* path, int permissions) {
        struct stat parent;
        nokv_inherit(fd, nokv_parent(at, path, &parent) ? &parent : NULL, nokv_database_mode(at, path), permissions);
    }

    /* Create a file that must not exist yet, with the owner, group and permissions of `nokv_inherit`. Return the descriptor, or
       -errno. */
    static int nokv_open_new(int at, const char* path, int flags) {
        struct stat parent;
        int fd, known = nokv_parent(at, path, &parent);
        mode_t model = nokv_database_mode(at, path), mode = 0644;
        if (model) mode = 0600;         /* the file stays private until it gets the model's permissions */
        else if (known) mode = (parent.st_mode & 0644) | 0600;
        do fd = nokv_openat(at, path, flags | O_CREAT | O_EXCL | O_CLOEXEC, mode); while (fd < 0 && errno == EINTR);
        if (fd < 0) return -errno;
        nokv_inherit(fd, known ? &parent : NULL, model, 1);
        return fd;
    }

    /* Create a file for writing. An old one of this name is unlinked and not truncated, so that its mappings stay valid.
       Return the descriptor, or -errno. */
    static int nokv_create_file(int at, const char* path) {
        if (unlinkat(at, path, 0) != 0 && errno != ENOENT) return -errno;
        return nokv_open_new(at, path, O_WRONLY);
    }

    /* Return 0, or an errno. EINTR counts as success, because the descriptor is closed all the same. */
    static int nokv_close_file(int fd) { return close(fd) == 0 || errno == EINTR ? 0 : errno; }

    /* Return the number of bytes that were written, or -errno. Linux moves at most 2 GiB - 4 KiB in one write. */
    static long long nokv_write(int fd, const char* data, size_t size) {
        ssize_t n = write(fd, data, size > 1u << 30 ? 1u << 30 : size);
        return n < 0 ? -(long long)errno : (long long)n;
    }

    /* Open and map a log file, which is created if it is `fresh`, and must otherwise have its size already. Return 0, or an
       errno. After an error, no descriptor and no new file is left behind. */
    static int nokv_open_log(int at, const char* path, int fresh, size_t capacity, int* opened, void** base) {
        struct stat about;
        void* p;
        int failed = 0, fd;
        if (fresh) fd = nokv_open_new(at, path, O_RDWR);
        else do fd = nokv_openat(at, path, O_RDWR | O_CLOEXEC); while (fd < 0 && errno == EINTR);
        if (fd < 0) return fresh ? -fd : errno;
        if (fresh) do failed = nokv_allocate(fd, 0, (long long)capacity); while (failed == EINTR);
        else if (fstat(fd, &about) != 0) failed = errno;
        else if ((unsigned long long)about.st_size < capacity) failed = EINVAL;
        if (!failed) {
            p = mmap(NULL, capacity, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
            if (p == MAP_FAILED) failed = errno;
        }
        if (failed) {
            close(fd);
            if (fresh) unlinkat(at, path, 0);
            return failed;
        }
        (void)madvise(p, capacity, MADV_RANDOM);    /* prevent read-ahead, which would also create large folios */
        *opened = fd;
        *base = p;
        return 0;
    }

    static int nokv_write_back(void* base, size_t size) { return msync(base, size, MS_SYNC) == 0 ? 0 : errno; }

    static int nokv_remove(int at, const char* path) { return unlinkat(at, path, 0) == 0 ? 0 : errno; }

    /* Read a byte of each page, so that the SIGBUS guard records the pages that the disk cannot read. */
    static void nokv_touch(const char* p, size_t size) {
        volatile char seen;
        size_t at;
        for (at = 0; at < size; at += 4096) seen = p[at];
        seen = p[size - 1];
        (void)seen;
    }

    /* Find out why a store to a mapped file failed. This must not write, because the page may hold records.
       If the page can be read and its file system is writable, the disk or the quota had no room. */
    static int nokv_store_error(int fd, long long offset) {
        struct statvfs about;
        char byte;
        if (pread(fd, &byte, 1, (off_t)offset) < 0) return errno;
        return fstatvfs(fd, &about) == 0 && about.f_flag & ST_RDONLY ? EROFS : ENOSPC;
    }
    """
    ctypedef struct Identity "nokv_identity":
        long long device, inode, links, changed_ns, size
    int AT_FDCWD
    void nokv_fill_standard_descriptors() noexcept nogil
    bint nokv_may_chown() noexcept nogil
    int nokv_allocate(int fd, long long start, long long size) noexcept nogil
    int nokv_reserve(int fd, long long old_size, long long size, long long piece) noexcept nogil
    void nokv_overwrite_in_place(int fd) noexcept nogil
    void nokv_touch(const char* p, size_t size) noexcept nogil
    int nokv_has_name(int fd) noexcept nogil
    int nokv_open_directory(int at, const char* path) noexcept nogil
    int nokv_begin_listing(int at, const char* path, void** listing) noexcept nogil
    const char* nokv_next_name(void* listing, int* failed) noexcept nogil
    void nokv_end_listing(void* listing) noexcept nogil
    int nokv_store_error(int fd, long long offset) noexcept nogil
    int nokv_stat(int at, const char* path, bint follow, Identity* found) noexcept nogil
    int nokv_open_file(int at, const char* path, long long* size) noexcept nogil
    int nokv_space(int at, const char* path, unsigned long long* free_bytes, unsigned long long* size) noexcept nogil
    int nokv_map_file(int at, const char* path, void** base, size_t* size, bint* owned) noexcept nogil
    void nokv_unmap_file(void* base, size_t size) noexcept nogil
    long long nokv_read(int fd, char* into, size_t size) noexcept nogil
    int nokv_close "close"(int fd) noexcept nogil
    int nokv_sync_data(int fd) noexcept nogil
    int nokv_sync_directory(int at, const char* path) noexcept nogil
    int nokv_remove(int at, const char* path) noexcept nogil
    int nokv_create_file(int at, const char* path) noexcept nogil
    void nokv_inherit_at(int fd, int at, const char* path, int permissions) noexcept nogil
    int nokv_close_file(int fd) noexcept nogil
    long long nokv_write(int fd, const char* data, size_t size) noexcept nogil
    int nokv_open_log(int at, const char* path, int fresh, size_t capacity, int* opened, void** base) noexcept nogil
    int nokv_write_back(void* base, size_t size) noexcept nogil

cdef object _error(int failed, str path=None):
    return OSError(failed, os.strerror(failed)) if path is None else OSError(failed, os.strerror(failed), path)


CAN_SYNC_RANGES = NOKV_LINUX
"""True if `sync_range` may be used. It relies on Linux, whose msync is an fdatasync of a range."""


cdef enum:
    WRITEBACK_BYTES = 256 << 10     # starting the writeback of this many bytes keeps the kernel busy for 0.05 ms
    SMALL_MAP_BYTES = 256 << 10     # a smaller file is unmapped faster than the GIL could be taken back
    HEADER_BYTES = 64               # the start of a log segment, which `zero` clears last
    READ_BYTES = 1 << 16            # `read_file` reads this much at a time if the file's size was not as stated


def sync_range(int fd, map not None, uint64_t start, uint64_t end):
    """Like fdatasync, but only for the pages of a shared mapping of `fd` that hold start <= offset < end. This needs Linux.

    Other pages stay dirty and writable. Writeback is started in pieces, and the thread yields between them, because the kernel
    could otherwise keep the processor for 4 ms."""
    cdef Py_buffer view
    cdef uint64_t size, piece
    cdef uint8_t* base
    cdef int failed
    if not CAN_SYNC_RANGES:
        raise NotImplementedError
    start &= ~<uint64_t>(os.sysconf("SC_PAGESIZE") - 1)
    PyObject_GetBuffer(map, &view, PyBUF_SIMPLE)
    base = <uint8_t*>view.buf
    size = <uint64_t>view.len
    # Release it first: if the sync failed, a map with an exported buffer could not be closed.
    PyBuffer_Release(&view)
    if end > size or start > end:
        raise ValueError("a range outside the map")
    with nogil:
        gil_away()
        piece = start
        while piece < end:
            # The sync reports any errors.
            nokv_start_writing(fd, <int64_t>piece, <int64_t>min(end - piece, <uint64_t>WRITEBACK_BYTES))
            piece += WRITEBACK_BYTES
            nokv_pass()
        failed = nokv_sync_range(base + start, <size_t>(end - start))
        if not failed and is_lost(base + start, <size_t>(end - start)):     # those pages no longer belong to the file
            failed = nokv_sync_data(fd)
        gil_back()
    if failed:
        raise _error(failed)


def zero(map not None, uint64_t size):
    """Fill the first `size` bytes of a writable map with zeros. Raise OSError if the disk has no room for them.

    The header, by which an open recognises the file, is cleared last, in case the process is killed in between."""
    cdef size_t header = min(size, <uint64_t>HEADER_BYTES)
    cdef Py_buffer view
    cdef uint8_t* base
    PyObject_GetBuffer(map, &view, PyBUF_SIMPLE | PyBUF_WRITABLE)
    base = <uint8_t*>view.buf
    if size > <uint64_t>view.len:
        PyBuffer_Release(&view)
        raise ValueError("the map is shorter")
    with nogil:
        gil_away()
        memset(base + header, 0, <size_t>size - header)
        gil_back()
    memset(base, 0, header)
    PyBuffer_Release(&view)
    if type(map) is LogMap:
        map.check_stored(0, size)


cdef bytes c_path(str path):
    """Encode a path for a system call. Raise ValueError if it has a zero byte, at which C would cut it off."""
    cdef bytes name = PyUnicode_EncodeFSDefault(path)
    if b"\0" in name:
        raise ValueError("embedded null byte")
    return name


cdef class Directory:
    """An open directory in which names are looked up. It stays the same directory if it is moved or replaced.

    It is closed when the last reference is dropped. Without a path, it stands for the current directory of the process."""

    cdef readonly int fd

    def __cinit__(self, str path=None, Directory at=None, str name=None):
        cdef bytes encoded
        cdef const char* raw
        cdef int fd, dir_fd = _descriptor_of(at)
        self.fd = AT_FDCWD
        if path is None:
            return
        encoded = c_path(path if at is None else name)
        raw = encoded
        with nogil:
            fd = nokv_open_directory(dir_fd, raw)
        if fd < 0:
            raise _error(-fd, path)
        self.fd = fd

    def __dealloc__(self):
        if self.fd >= 0:
            nokv_close(self.fd)


cdef inline int _descriptor_of(Directory at) noexcept:
    """Return the descriptor in which a name is looked up."""
    return AT_FDCWD if at is None else at.fd


# -- slow system calls: a background step releases the GIL, and announces when it needs it again ----------------------
def check_name(int fd, str path):
    """Raise FileNotFoundError if the open file has been removed, so that writes to it would be lost."""
    cdef int failed = nokv_has_name(fd)
    if failed == ENOENT:
        raise OSError(ENOENT, "the file has been removed", path)
    if failed:
        raise _error(failed, path)


def sync_data(int fd):
    """Call fdatasync, or this platform's equivalent."""
    cdef int failed = EINTR
    while failed == EINTR:
        PyErr_CheckSignals()
        with nogil:
            gil_away()
            failed = nokv_sync_data(fd)
            gil_back()
    if failed:
        raise _error(failed)


def sync_directory(str path not None, Directory at=None, str name=None):
    """Make the directory's entries durable, if the file system supports that."""
    cdef bytes encoded = c_path(path if at is None else name)
    cdef const char* raw = encoded
    cdef int failed = EINTR, dir_fd = _descriptor_of(at)
    while failed == EINTR:
        PyErr_CheckSignals()
        with nogil:
            gil_away()
            failed = nokv_sync_directory(dir_fd, raw)
            gil_back()
    if failed:
        raise _error(failed, path)


def create_file(str path not None, Directory at=None, str name=None):
    """Create a file and return a descriptor for writing. An existing file of this name is removed first."""
    cdef bytes encoded = c_path(path if at is None else name)
    cdef const char* raw = encoded
    cdef int fd, dir_fd = _descriptor_of(at)
    with nogil:
        gil_away()
        fd = nokv_create_file(dir_fd, raw)
        gil_back()
    if fd < 0:
        raise _error(-fd, path)
    return fd


def inherit(int fd, Directory at not None, str name not None, *, bint permissions=True):
    """Give the new file or directory `name`, which is open as `fd`, the owner and the group of its directory, and with `permissions`
    the mode of its database's files, as far as this user may. `create_file` and `LogMap` do this by themselves."""
    cdef bytes encoded = c_path(name)
    nokv_inherit_at(fd, at.fd, encoded, permissions)


def fill_standard_descriptors():
    """Do what `nokv.env.descriptors` does, for compiled code, which cannot import it."""
    nokv_fill_standard_descriptors()


def may_chown():
    """Return False if a system call filter might kill this process for a call of chown."""
    return nokv_may_chown()


def allocate(int fd, long long size):
    """Extend a file to `size` bytes, and allocate their blocks."""
    cdef int failed = EINTR
    while failed == EINTR:
        with nogil:
            failed = nokv_allocate(fd, 0, size)
    if failed:
        raise _error(failed)


def reserve_blocks(int fd, long long old_size, long long size, long long piece):
    """Shorten or extend a file without data from `old_size` to `size` bytes, all of which take room on the disk.

    It grows by one `piece` at a time, because btrfs frees an allocation only as a whole. After an error it keeps the whole pieces."""
    cdef int failed
    if piece <= 0:
        raise ValueError("an empty piece")
    with nogil:
        gil_away()
        failed = nokv_reserve(fd, old_size, size, piece)
        gil_back()
    if failed:
        raise _error(failed)


def overwrite_in_place(int fd):
    """Ask btrfs not to copy the blocks of this empty file on write, so that it can be changed on a full disk."""
    nokv_overwrite_in_place(fd)


def write_all(int fd, const unsigned char[::1] data):
    """Write all of `data` at the descriptor's position. After an OSError, a part of it may have been written."""
    cdef const char* p
    cdef size_t left = <size_t>data.shape[0]
    cdef long long n = 0
    if left == 0:
        return 0
    p = <const char*>&data[0]
    while left:
        with nogil:
            gil_away()
            n = nokv_write(fd, p, left)
            gil_back()
        if n > 0:
            p += n
            left -= <size_t>n
        elif n != -EINTR:
            # `data` is in a mapped file that cannot be read; the guard does not see the kernel's reads.
            if n == -EFAULT:
                nokv_touch(p, left)
                check_read(p, left)
            raise _error(<int>-n if n else EIO)
        if left:
            PyErr_CheckSignals()        # a signal may have cut the write short
    return data.shape[0]


def close_file(int fd):
    """Close the descriptor. It is closed even if this raises."""
    cdef int failed
    with nogil:
        gil_away()
        failed = nokv_close_file(fd)
        gil_back()
    if failed:
        raise _error(failed)


def remove_file(str path not None, Directory at=None, str name=None):
    """Remove a file. This can take long, because the kernel frees the file's pages."""
    cdef bytes encoded = c_path(path if at is None else name)
    cdef const char* raw = encoded
    cdef int failed, dir_fd = _descriptor_of(at)
    with nogil:
        gil_away()
        failed = nokv_remove(dir_fd, raw)
        gil_back()
    if failed:
        raise _error(failed, path)


cdef class LogMap:
    """A writable shared mapping of a file of `capacity` bytes. The owner closes it after the last store.

    With `fresh`, the file is created and all its blocks are allocated. Otherwise it must exist."""

    cdef void* base
    cdef size_t size
    cdef Py_ssize_t exports             # buffers that point into the mapping, which must not be closed while there are any
    cdef Guarded* guarded
    cdef readonly int fd

    def __cinit__(self, str path not None, size_t capacity, bint fresh, Directory at=None, str name=None):
        cdef bytes encoded = c_path(path if at is None else name)
        cdef bytes shown = c_path(path)
        cdef const char* raw = encoded
        cdef int failed, dir_fd = _descriptor_of(at)
        self.fd = -1
        if capacity == 0:
            raise ValueError("an empty log file")
        with nogil:
            gil_away()
            failed = nokv_open_log(dir_fd, raw, fresh, capacity, &self.fd, &self.base)
            gil_back()
        if failed:
            raise _error(failed, path)
        self.size = capacity
        self.guarded = guard(self.base, capacity, True, shown)
        if self.guarded == NULL:
            raise MemoryError()

    def __dealloc__(self):
        if self.base != NULL:
            unguard(self.guarded)
            nokv_unmap_file(self.base, self.size)
            nokv_close(self.fd)

    def __len__(self):
        return <Py_ssize_t>self.size

    def __getbuffer__(self, Py_buffer* view, int flags):
        if self.base == NULL:
            raise ValueError("the map is closed")
        PyBuffer_FillInfo(view, self, self.base, <Py_ssize_t>self.size, False, flags)
        self.exports += 1

    def __releasebuffer__(self, Py_buffer* view):
        self.exports -= 1

    def check_stored(self, uint64_t start, uint64_t size):
        """Raise OSError if the disk had no room for some of these bytes, or refused them, when they were stored."""
        cdef int64_t lost
        if self.base == NULL or start > self.size or size > self.size - start:
            raise ValueError("a range outside the map")
        if is_lost(<char*>self.base + start, size):
            lost = find_lost(<char*>self.base + start, size)
            raise _error(nokv_store_error(self.fd, lost))

    def flush(self):
        """Write all stored bytes to the disk. This is for platforms on which fdatasync does not cover a mapping."""
        cdef int failed
        if self.base == NULL:
            raise ValueError("the map is closed")
        with nogil:
            gil_away()
            failed = nokv_write_back(self.base, self.size)
            gil_back()
        if failed:
            raise _error(failed)

    def close(self):
        """Unmap and close the file. A second call does nothing. Raise BufferError while the map is in use as a buffer."""
        cdef void* base = self.base
        cdef int fd = self.fd
        if base == NULL:
            return
        if self.exports:
            raise BufferError("the map is in use")
        unguard(self.guarded)
        self.base = NULL
        self.fd = -1                    # reset it first, because the number may soon belong to another file
        with nogil:
            gil_away()
            nokv_unmap_file(base, self.size)
            nokv_close(fd)
            gil_back()


cdef class FileMap:
    """A read-only mapping of a whole file. Unlike `mmap.mmap`, it keeps no descriptor open."""

    cdef void* base
    cdef size_t size
    cdef Guarded* guarded
    cdef readonly bint owned            # the process's user owned the file when it was mapped

    def __cinit__(self, str path not None, Directory at=None, str name=None):
        cdef bytes encoded = c_path(path if at is None else name)
        cdef bytes shown = c_path(path)
        cdef const char* raw = encoded
        cdef int failed, dir_fd = _descriptor_of(at)
        with nogil:
            gil_away()
            failed = nokv_map_file(dir_fd, raw, &self.base, &self.size, &self.owned)
            gil_back()
        if failed:
            raise _error(failed, path)
        if self.size:
            self.guarded = guard(self.base, self.size, False, shown)
            if self.guarded == NULL:
                raise MemoryError()

    def __dealloc__(self):
        unguard(self.guarded)
        if self.size < SMALL_MAP_BYTES:
            nokv_unmap_file(self.base, self.size)
            return
        with nogil:                     # unmapping takes up to 0.3 ms per MiB, and also frees a file that has been removed
            gil_away()
            nokv_unmap_file(self.base, self.size)
            gil_back()

    def __getbuffer__(self, Py_buffer* view, int flags):
        # An empty file has no mapping, but a buffer needs some address.
        PyBuffer_FillInfo(view, self, self.base if self.size else <void*>&self.size, <Py_ssize_t>self.size, True, flags)


def list_directory(str path not None, Directory at=None, str name=None):
    """Return the names in a directory, in no particular order."""
    cdef bytes encoded = c_path(path if at is None else name)
    cdef const char* raw = encoded
    cdef const char* entry
    cdef void* listing = NULL
    cdef int failed, dir_fd = _descriptor_of(at)
    cdef list names = []
    with nogil:
        failed = nokv_begin_listing(dir_fd, raw, &listing)
    if failed:
        raise _error(failed, path)
    try:
        while True:
            entry = nokv_next_name(listing, &failed)
            if entry == NULL:
                break
            names.append(PyUnicode_DecodeFSDefault(entry))
    finally:
        nokv_end_listing(listing)
    if failed:
        raise _error(failed, path)
    return names


def exists(str path not None, Directory at=None, str name=None):
    """Return True if the name exists, even as a dangling link. Return False if permission to look is denied."""
    cdef bytes encoded
    cdef const char* raw
    cdef int dir_fd = _descriptor_of(at), failed
    cdef Identity found
    try:
        encoded = c_path(path if at is None else name)
    except ValueError:
        return False
    raw = encoded
    with nogil:
        failed = nokv_stat(dir_fd, raw, follow=False, found=&found)
    return failed == 0


def identity(str path not None, Directory at=None, str name=None):
    """Return a file's device, inode, number of hard links, time of the last change in ns, and size."""
    cdef bytes encoded = c_path(path if at is None else name)
    cdef const char* raw = encoded
    cdef int dir_fd = _descriptor_of(at), failed
    cdef Identity found
    with nogil:
        failed = nokv_stat(dir_fd, raw, follow=True, found=&found)
    if failed:
        raise _error(failed, path)
    return <uint64_t>found.device, <uint64_t>found.inode, found.links, found.changed_ns, found.size


def space_of(str path not None, Directory at=None, str name=None):
    """Return the free bytes and the size of the file system that holds a path. This releases the GIL only once."""
    cdef bytes encoded = c_path(path if at is None else name)
    cdef const char* raw = encoded
    cdef int dir_fd = _descriptor_of(at), failed
    cdef unsigned long long free_bytes = 0, size = 0
    with nogil:
        failed = nokv_space(dir_fd, raw, &free_bytes, &size)
    if failed:
        raise _error(failed, path)
    return free_bytes, size


def file_system_magic(str path not None):
    """Return `f_type` of statfs(2) for the file system that holds a path. Return 0 on other systems than Linux."""
    cdef bytes encoded = c_path(path)
    cdef const char* raw = encoded
    cdef unsigned int magic = 0
    cdef int failed
    with nogil:
        failed = nokv_file_system_magic(raw, &magic)
    if failed:
        raise _error(failed, path)
    return magic


def read_file(str path not None, Directory at=None, str name=None):
    """Return the contents of a file."""
    cdef bytes encoded = c_path(path if at is None else name)
    cdef const char* raw = encoded
    cdef int dir_fd = _descriptor_of(at)
    cdef long long size = 0, n
    cdef Py_ssize_t room
    cdef bytes piece
    cdef list pieces = []
    cdef int fd
    cdef char* into
    with nogil:
        fd = nokv_open_file(dir_fd, raw, &size)
    if fd < 0:
        raise _error(-fd, path)
    try:
        room = <Py_ssize_t>size + 1         # one extra byte, so that the first read detects the end
        while True:
            piece = PyBytes_FromStringAndSize(NULL, room)
            into = PyBytes_AS_STRING(piece)
            with nogil:
                n = nokv_read(fd, into, <size_t>room)
            if n < 0:
                raise _error(<int>-n, path)
            pieces.append(piece[:n])
            # Stop at the end of the file. A first read that returns exactly the stated size has reached it too.
            if n == 0 or (n == size and len(pieces) == 1):
                break
            room = READ_BYTES
    finally:
        nokv_close(fd)
    return pieces[0] if len(pieces) == 1 else b"".join(pieces)
