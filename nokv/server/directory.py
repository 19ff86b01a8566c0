"""Creates the data directory of a new server, and protects it from the other users of its machine."""

import contextlib
import os
import shlex
from collections.abc import Iterator
from pathlib import Path

from nokv.engine.directory.contents import refuse_inside_cluster
from nokv.env.files import OsFiles
from nokv.env.paths import local_path
from nokv.env.whole import make_private_directory
from nokv.errors import NotFound


@contextlib.contextmanager
def private_directory(path: str | os.PathLike[str] | None) -> Iterator[None]:
    """Create `path` with mode 0700 if it is missing, and hide a database that the block creates there from other users.

    An existing directory keeps its mode, so the umask protects the first files. Later files take their permissions
    from those. None stands for a server without a directory. Raise NotFound if the folder around `path` is missing.
    """
    if path is None or os.path.exists(Path(local_path(path), "CURRENT")):
        yield
        return
    require_parent(local_path(path))
    with contextlib.suppress(FileExistsError):
        make_private_directory(local_path(path))
    mask = os.umask(0o077)  # The mask can be read only by setting it.
    os.umask(mask | 0o007)
    try:
        yield
    finally:
        os.umask(mask)


def require_parent(path: str) -> None:
    """Raise NotFound unless the folder around `path` exists. A missing one is often a volume that is not mounted."""
    parent = os.path.dirname(os.path.realpath(path))
    if not os.path.exists(parent):
        raise NotFound(
            f"no folder {parent}, and a server creates only the last part of its path",
            hint=f"mount the volume that has the data. To begin without data: mkdir -p {shlex.quote(parent)}",
        )


def gateway_directory(path: str | None) -> contextlib.AbstractContextManager[None]:
    """Return `private_directory` for a gateway's standalone database, which is not created in a cluster's folder."""
    if path is not None:
        refuse_inside_cluster(OsFiles(), local_path(path))
    return private_directory(path)
