"""Hooks for PyInstaller, which finds them through an entry point. A program does not import this package.

`hook-nokv.py` lists the modules that PyInstaller cannot see, and `rthooks` lets a frozen program run as the helper of a
shared directory.
"""

import os

__all__ = ["hook_directories"]


def hook_directories() -> list[str]:
    return [os.path.dirname(__file__)]
