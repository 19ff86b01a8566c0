/* Counts the background tasks that need the GIL. Only gilhandoff.pyx has this state; other modules call its functions. */
#ifndef NOKV_GILHANDOFF_H
#define NOKV_GILHANDOFF_H
#include <pthread.h>
#include <sched.h>
#include <stdint.h>
#if defined(__linux__)
#include <sys/syscall.h>
#include <unistd.h>
#endif
#include "clock.h"
#include "sandbox.h"

typedef struct nokv_handoff {
    int needed;                         /* tasks that need the GIL, whether or not they have it */
    int64_t rest_until;                 /* writers do not yield before this time */
    int giving_way;                     /* set while a writer yields; only one does, or writers would just swap the GIL */
    int processor;                      /* the processor on which the busiest writer was last seen */
} nokv_handoff;

static __thread int nokv_in_task;
static __thread int nokv_is_helper;         /* a thread of ours that never takes the GIL */

/* Some system calls keep the processor for milliseconds: the kernel clears a huge page, or frees a file's pages, without preemption, and
   a thread that wakes up there waits. During such a call, the calling thread stays off the writer's processor, if it may run elsewhere.
   The system calls are made by number, because the C library declares them for _GNU_SOURCE only. */
#if defined(__linux__) && defined(SYS_getcpu) && defined(SYS_sched_setaffinity)
enum { NOKV_MASK_WORDS = 16 };          /* 1,024 processors; with more, threads are not moved */
static __thread unsigned long nokv_mask[NOKV_MASK_WORDS];
static __thread long nokv_mask_bytes;

static inline int nokv_processor(void) {
    unsigned cpu = 0;
    return syscall(SYS_getcpu, &cpu, NULL, NULL) == 0 ? (int)cpu : -1;
}

static inline void nokv_leave_processor(int processor) {
    unsigned long rest[NOKV_MASK_WORDS], any = 0;
    const int bits = 8 * (int)sizeof(unsigned long);
    long i;
    nokv_mask_bytes = 0;
    if (processor < 0 || processor >= bits * NOKV_MASK_WORDS || !nokv_unfiltered()) return;
    const long size = syscall(SYS_sched_getaffinity, 0, sizeof nokv_mask, nokv_mask);
    if (size <= 0) return;
    for (i = 0; i < size / (long)sizeof(unsigned long); i++) {
        rest[i] = nokv_mask[i];
        if (i == processor / bits) rest[i] &= ~(1ul << (processor % bits));
        any |= rest[i];
    }
    if (any && syscall(SYS_sched_setaffinity, 0, size, rest) == 0) nokv_mask_bytes = size;
}

static inline void nokv_return_to_processor(void) {
    if (nokv_mask_bytes) (void)syscall(SYS_sched_setaffinity, 0, nokv_mask_bytes, nokv_mask);
    nokv_mask_bytes = 0;
}
#else
static inline int nokv_processor(void) { return -1; }
static inline void nokv_leave_processor(int processor) { (void)processor; }
static inline void nokv_return_to_processor(void) {}
#endif

static inline int nokv_handoff_load(const nokv_handoff* t) { return __atomic_load_n(&t->needed, __ATOMIC_RELAXED); }
static inline void nokv_handoff_here(nokv_handoff* t) { __atomic_store_n(&t->processor, nokv_processor(), __ATOMIC_RELAXED); }
static inline void nokv_handoff_leave(const nokv_handoff* t) { nokv_leave_processor(__atomic_load_n(&t->processor, __ATOMIC_RELAXED)); }
static inline void nokv_handoff_add(nokv_handoff* t, int n) { (void)__atomic_add_fetch(&t->needed, n, __ATOMIC_ACQ_REL); }

/* Extend the pause in yielding. The caller has the GIL or is the yielding writer; a race between the two loses one pause. */
static inline void nokv_handoff_rest_until(nokv_handoff* t, int64_t when) {
    if (when > __atomic_load_n(&t->rest_until, __ATOMIC_RELAXED)) __atomic_store_n(&t->rest_until, when, __ATOMIC_RELAXED);
}

/* Wait without the GIL until no task needs it, for at most `limit` ns. */
static inline void nokv_handoff_wait(nokv_handoff* t, int64_t now, int64_t limit, int64_t rest) {
    const int64_t until = now + limit;
    while (nokv_handoff_load(t) > 0) {
        sched_yield();                  /* sleeping and waking up would take longer than most tasks need */
        now = nokv_monotonic_ns();
        if (now >= until) {
            nokv_handoff_rest_until(t, now + rest);
            return;
        }
    }
}
/* Return 1 if the caller should yield. It must then call nokv_handoff_end afterwards. */
static inline int nokv_handoff_begin(nokv_handoff* t, int64_t now) {
    return now >= __atomic_load_n(&t->rest_until, __ATOMIC_RELAXED) && !__atomic_exchange_n(&t->giving_way, 1, __ATOMIC_ACQUIRE);
}
static inline void nokv_handoff_end(nokv_handoff* t) { __atomic_store_n(&t->giving_way, 0, __ATOMIC_RELEASE); }
#endif
