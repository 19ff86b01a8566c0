"""Adjustments for tests that run under the sanitizers (make test-asan)."""

import os

import pytest

own_allocator = pytest.mark.skipif(
    "libasan" in os.environ.get("LD_PRELOAD", ""), reason="the sanitizer's allocator is measured"
)


def without_leaks() -> dict[str, str]:
    """Return an environment with leak detection turned off.

    Use it for a process whose leaks are not our fault, such as one that forks or exits while its threads still run.
    """
    options = os.environ.get("ASAN_OPTIONS")
    return {**os.environ, **({"ASAN_OPTIONS": options.replace("detect_leaks=1", "detect_leaks=0")} if options else {})}
