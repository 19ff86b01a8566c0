"""Finds the installed package when Python starts in a clone, whose own `nokv` folder would hide it.

That folder cannot work without compiled extensions, so after `pip install .` the installed package takes its place.
"""

from __future__ import annotations

import os
import sys
from importlib.machinery import EXTENSION_SUFFIXES, PathFinder

__all__ = ["package_folder"]


def _is_built(folder: str) -> bool:
    return any(os.path.exists(f"{folder}/_ext/base/crc32c{suffix}") for suffix in EXTENSION_SUFFIXES)


def package_folder(folder: str) -> str:
    """Return `folder` if its extensions are built, and otherwise the folder of the installed package.

    Raise ImportError if neither is built.
    """
    if _is_built(folder):
        return folder
    source = os.path.realpath(os.path.dirname(folder))
    spec = PathFinder.find_spec("nokv", [entry for entry in sys.path if os.path.realpath(entry or ".") != source])
    for installed in (spec.submodule_search_locations or ()) if spec is not None else ():
        if _is_built(installed):
            return installed
    raise ImportError(
        f"{folder} is NoKV's source, and its extensions are not built for this Python: "
        f"run `pip install .` or `make build` in {source}"
    )
