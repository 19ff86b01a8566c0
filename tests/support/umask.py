"""Runs a block under another umask."""

import contextlib
import os


@contextlib.contextmanager
def umask_of(mask):
    old = os.umask(mask)
    try:
        yield
    finally:
        os.umask(old)
