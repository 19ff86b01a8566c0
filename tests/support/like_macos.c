/* A library for LD_PRELOAD that gives Python processes on Linux these behaviours of macOS:
 *
 * - close() waits while another thread is blocked in a lock call on the same descriptor.
 * - shutdown() refuses a listening socket, and so does not wake a thread in accept().
 * - The machine has slept for an hour. The monotonic clock of our extensions and of libuv counts that, and Python's does not.
 * - Files in /proc cannot be opened, and 127.0.0.1 is the only IPv4 loopback address that can be bound.
 *
 * Other programs, such as ps, still see /proc. */
#define _GNU_SOURCE
#include <dirent.h>
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <netinet/in.h>
#include <pthread.h>
#include <stdarg.h>
#include <stdlib.h>
#include <string.h>
#include <sys/file.h>
#include <sys/socket.h>
#include <time.h>
#include <unistd.h>

enum { DESCRIPTORS_MAX = 65536, SLEPT_S = 3600, CALLERS_MAX = 509 };

/* Declare `next` as the function that this library replaces. */
#define FIND_NEXT(name)            \
    static __typeof__(name)* next; \
    if (next == NULL) next = dlsym(RTLD_NEXT, #name)

static _Atomic unsigned char lock_calls[DESCRIPTORS_MAX];
static int is_python;

static void forget_other_threads(void) { memset((void*)lock_calls, 0, sizeof lock_calls); }

__attribute__((constructor)) static void initialize(void) {
    is_python = dlsym(RTLD_DEFAULT, "Py_Initialize") != NULL;
    setenv("NOKV_PORTABLE", "1", 1); /* Some tests remove our variables from the environment of a child. */
    pthread_atfork(NULL, NULL, forget_other_threads);
}

static int fail(int error) {
    errno = error;
    return -1;
}

/* -- Locks -- */

static int is_tracked(int fd) { return fd >= 0 && fd < DESCRIPTORS_MAX; }

int fcntl64(int fd, int command, ...) {
    FIND_NEXT(fcntl64);
    va_list arguments;
    va_start(arguments, command);
    void* argument = va_arg(arguments, void*);
    va_end(arguments);
    if (!is_tracked(fd) || (command != F_SETLKW && command != F_OFD_SETLKW)) return next(fd, command, argument);
    lock_calls[fd] += 1;
    int result = next(fd, command, argument);
    lock_calls[fd] -= 1;
    return result;
}

int fcntl(int fd, int command, ...) __attribute__((alias("fcntl64")));

int flock(int fd, int operation) {
    FIND_NEXT(flock);
    if (!is_tracked(fd) || operation & LOCK_NB) return next(fd, operation);
    lock_calls[fd] += 1;
    int result = next(fd, operation);
    lock_calls[fd] -= 1;
    return result;
}

int close(int fd) {
    FIND_NEXT(close);
    while (is_tracked(fd) && lock_calls[fd] > 0) usleep(1000);
    return next(fd);
}

/* -- Sockets -- */

int shutdown(int fd, int how) {
    FIND_NEXT(shutdown);
    int is_listening = 0;
    getsockopt(fd, SOL_SOCKET, SO_ACCEPTCONN, &is_listening, &(socklen_t){sizeof is_listening});
    return is_listening ? fail(ENOTCONN) : next(fd, how);
}

int bind(int fd, __CONST_SOCKADDR_ARG address, socklen_t size) {
    FIND_NEXT(bind);
    if (address.__sockaddr__->sa_family == AF_INET) {
        in_addr_t host = ntohl(address.__sockaddr_in__->sin_addr.s_addr);
        if (host >> 24 == IN_LOOPBACKNET && host != INADDR_LOOPBACK) return fail(EADDRNOTAVAIL);
    }
    return next(fd, address, size);
}

/* -- Clocks -- */

/* Return the seconds by which the monotonic clock is ahead for the code at `caller`. dladdr is slow, so this caches. */
static int seconds_ahead(void* caller) {
    static __thread void* callers[CALLERS_MAX];
    static __thread int seconds[CALLERS_MAX];
    size_t slot = (size_t)caller % CALLERS_MAX;
    if (callers[slot] != caller) {
        Dl_info library;
        const char* path = dladdr(caller, &library) ? library.dli_fname : "";
        seconds[slot] = strstr(path, "/nokv/_ext/") || strstr(path, "/uvloop/") ? SLEPT_S : 0;
        callers[slot] = caller;
    }
    return seconds[slot];
}

int clock_gettime(clockid_t clock, struct timespec* time) {
    FIND_NEXT(clock_gettime);
    int result = next(clock, time);
    if (clock == CLOCK_MONOTONIC || clock == CLOCK_MONOTONIC_COARSE) time->tv_sec += seconds_ahead(__builtin_return_address(0));
    return result;
}

int pthread_cond_timedwait(pthread_cond_t* condition, pthread_mutex_t* mutex, const struct timespec* deadline) {
    FIND_NEXT(pthread_cond_timedwait);
    struct timespec for_kernel = {deadline->tv_sec - seconds_ahead(__builtin_return_address(0)), deadline->tv_nsec};
    return next(condition, mutex, &for_kernel);
}

/* -- /proc -- */

static int is_hidden(const char* path) { return is_python && (strcmp(path, "/proc") == 0 || strncmp(path, "/proc/", 6) == 0); }

int open64(const char* path, int flags, ...) {
    FIND_NEXT(open64);
    va_list arguments;
    va_start(arguments, flags);
    mode_t mode = va_arg(arguments, mode_t);
    va_end(arguments);
    return is_hidden(path) ? fail(ENOENT) : next(path, flags, mode);
}

DIR* opendir(const char* path) {
    FIND_NEXT(opendir);
    if (!is_hidden(path)) return next(path);
    errno = ENOENT;
    return NULL;
}
