"""Tells which operating system NoKV runs on. No other module tests `sys.platform`.

Code that needs Linux, or reads /proc, stands under `if LINUX`, and has a portable branch for all other systems. Tests
set NOKV_PORTABLE=1 to take those branches on Linux. Keep `if DARWIN` to single calls that only macOS has, because such
tests cannot run them. nokv/_ext/base/platform.h is the counterpart for compiled code.
"""

import os
import sys

LINUX = sys.platform == "linux" and os.environ.get("NOKV_PORTABLE") != "1"
DARWIN = sys.platform == "darwin"

MAXRSS_UNIT_BYTES = 1 if DARWIN else 1024
"""The unit of `ru_maxrss` in the result of `resource.getrusage`."""


def path_of_descriptor(descriptor: int) -> str:
    """Return the path that an open file or directory has now."""
    if sys.platform == "darwin":
        import fcntl

        # The call fills a buffer of MAXPATHLEN bytes with a C string.
        return os.fsdecode(fcntl.fcntl(descriptor, fcntl.F_GETPATH, bytes(1024)).partition(b"\0")[0])
    return os.readlink(f"/proc/self/fd/{descriptor}")


def resident_bytes() -> int:
    """Return the resident memory of this process, or 0 if the system does not report it."""
    if not LINUX:
        return 0
    try:
        with open("/proc/self/statm", "rb") as statm:
            return int(statm.read().split()[1]) * os.sysconf("SC_PAGE_SIZE")  # The second field counts those pages.
    except OSError:  # A sandbox may hide /proc.
        return 0
