/* Counts the background tasks that need the GIL. Only gilhandoff.pyx has this state; other modules call its functions. */
#ifndef NOKV_GILHANDOFF_H
#define NOKV_GILHANDOFF_H
#include <pthread.h>
#include <sched.h>
#include <stdint.h>
#include "clock.h"

typedef struct nokv_handoff {
    int needed;                         /* tasks that need the GIL, whether or not they have it */
    int64_t cooldown_end;               /* writers do not yield before this time */
    int giving_way;                     /* set while a writer yields; only one does, or writers would just swap the GIL */
} nokv_handoff;

static __thread int nokv_in_task;

static inline int nokv_handoff_load(const nokv_handoff* t) { return __atomic_load_n(&t->needed, __ATOMIC_RELAXED); }
static inline void nokv_handoff_add(nokv_handoff* t, int n) { (void)__atomic_add_fetch(&t->needed, n, __ATOMIC_ACQ_REL); }

/* Extend the cooldown. The caller has the GIL or is the yielding writer; a race between the two loses one cooldown. */
static inline void nokv_handoff_cool_until(nokv_handoff* t, int64_t when) {
    if (when > __atomic_load_n(&t->cooldown_end, __ATOMIC_RELAXED)) __atomic_store_n(&t->cooldown_end, when, __ATOMIC_RELAXED);
}

/* Wait without the GIL until no task needs it, for at most `limit` ns. */
static inline void nokv_handoff_wait(nokv_handoff* t, int64_t now, int64_t limit, int64_t cooldown) {
    const int64_t until = now + limit;
    while (nokv_handoff_load(t) > 0) {
        sched_yield();                  /* sleeping and waking up would take longer than most tasks need */
        now = nokv_monotonic_ns();
        if (now >= until) {
            nokv_handoff_cool_until(t, now + cooldown);
            return;
        }
    }
}
/* Return 1 if the caller should yield. It must then call nokv_handoff_end afterwards. */
static inline int nokv_handoff_begin(nokv_handoff* t, int64_t now) {
    return now >= __atomic_load_n(&t->cooldown_end, __ATOMIC_RELAXED) && !__atomic_exchange_n(&t->giving_way, 1, __ATOMIC_ACQUIRE);
}
static inline void nokv_handoff_end(nokv_handoff* t) { __atomic_store_n(&t->giving_way, 0, __ATOMIC_RELEASE); }
#endif
