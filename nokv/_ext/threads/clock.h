/* The clock of Python's `time.monotonic_ns`, so that compiled code and Python can compare their deadlines.
 *
 * CLOCK_MONOTONIC would not do: on macOS it counts the time that the machine has slept, and Python's clock does not.
 * The caller need not hold the GIL. */
#ifndef NOKV_CLOCK_H
#define NOKV_CLOCK_H
#include <Python.h>
#include <stdint.h>

static inline int64_t nokv_monotonic_ns(void) {
    PyTime_t now;
    (void)PyTime_MonotonicRaw(&now);
    return now;
}
#endif
