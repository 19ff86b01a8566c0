"""Protects the data directory of a new server from the other users of its machine."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

from nokv.engine.directory.contents import refuse_inside_cluster
from nokv.env.files import OsFiles
from nokv.env.paths import local_path
from nokv.env.whole import make_private_directory

__all__ = ["gateway_directory", "private_directory"]


@contextlib.contextmanager
def private_directory(path: str | os.PathLike[str] | None) -> Iterator[None]:
    """Create `path` with mode 0700 if it is missing, and hide a database that the block creates there from other users.

    An existing directory keeps its mode, so the umask protects the first files. Later files take their permissions
    from those. None stands for a server without a directory.
    """
    if path is None or os.path.exists(Path(local_path(path), "CURRENT")):
        yield
        return
    with contextlib.suppress(FileExistsError):
        make_private_directory(local_path(path))
    mask = os.umask(0o077)  # The mask can be read only by setting it.
    os.umask(mask | 0o007)
    try:
        yield
    finally:
        os.umask(mask)


def gateway_directory(path: str | None) -> contextlib.AbstractContextManager[None]:
    """Return `private_directory` for a gateway's standalone database, which is not created in a cluster's folder."""
    if path is not None:
        refuse_inside_cluster(OsFiles(), local_path(path))
    return private_directory(path)
