/* Decides whether a system call that the usual sandboxes forbid may be made.
 *
 * A seccomp filter may kill the process for a call that it does not list, and a process cannot ask which calls those are.
 * Under any filter, NoKV therefore keeps to systemd's `@system-service` without `@privileged` and `@resources`, unless
 * NOKV_ALL_SYSCALLS=1. A program may install its filter at any time, so the answer is not cached. */
#ifndef NOKV_SANDBOX_H
#define NOKV_SANDBOX_H
#include "platform.h"
#if NOKV_LINUX
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>

static int nokv_all_syscalls;

/* This runs when the module is loaded, because getenv is not safe in a thread without the GIL. */
__attribute__((constructor)) static void nokv_read_all_syscalls(void) {
    const char* value = getenv("NOKV_ALL_SYSCALLS");
    nokv_all_syscalls = value != NULL && strcmp(value, "1") == 0;
}

static inline int nokv_unfiltered(void) { return nokv_all_syscalls || prctl(PR_GET_SECCOMP, 0, 0, 0, 0) == 0; }
#else
static inline int nokv_unfiltered(void) { return 1; }
#endif
#endif
