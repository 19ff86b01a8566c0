/* Tells which operating system the code is compiled for. No other file tests the compiler's own macros for that.
 *
 * Code that needs Linux stands under `#if NOKV_LINUX`, and has a portable branch for all other systems. A test build
 * defines NOKV_PORTABLE to take those branches on Linux. Keep `#if NOKV_DARWIN` to single calls that only macOS has,
 * because such a build cannot run them. nokv/env/platform.py is the counterpart for Python. */
#ifndef NOKV_PLATFORM_H
#define NOKV_PLATFORM_H

#if defined(__linux__) && !defined(NOKV_PORTABLE)
#define NOKV_LINUX 1
#else
#define NOKV_LINUX 0
#endif

#if defined(__APPLE__)
#define NOKV_DARWIN 1
#else
#define NOKV_DARWIN 0
#endif

#endif
