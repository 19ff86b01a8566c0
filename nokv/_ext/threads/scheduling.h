/* Lets background work yield the processor. */
#ifndef NOKV_SCHEDULING_H
#define NOKV_SCHEDULING_H
#include <sched.h>
#include <stdint.h>
#include "clock.h"

/* Background work without the GIL calls this every 0.1 ms or so: a thread waiting for this processor runs first. Without it a writer that
   wakes up here, or a thread that was given the GIL, waits for the scheduler's next tick, up to 4 ms. A yield may cost a time slice, and if
   the machine is busy these add up. Apart from a small credit, the thread therefore yields no more time than it has worked. */
enum { NOKV_PASS_CREDIT_NS = 20 * 1000 * 1000 };

static inline void nokv_pass(void) {
    static __thread int64_t credit = NOKV_PASS_CREDIT_NS, last;
    int64_t now = nokv_monotonic_ns();
    if (last) credit += now - last;
    if (credit > NOKV_PASS_CREDIT_NS) credit = NOKV_PASS_CREDIT_NS;
    last = now;
    if (credit <= 0) return;
    sched_yield();
    last = nokv_monotonic_ns();
    credit -= last - now;
}
#endif
