"""Opens the source and the target of `nokv copy`, and remembers the timestamp of an unfinished copy."""

import hashlib
import os
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import nokv
from nokv.api.hidden import declaration_key
from nokv.backup.opening import open_directory, require_readable
from nokv.backup.transfer.bulk import BulkRows
from nokv.backup.transfer.directory import DirectoryRows
from nokv.engine.directory.checks import directory_name
from nokv.engine.directory.privacy import is_private
from nokv.env.whole import make_private_directory
from nokv.errors import NotFound

if TYPE_CHECKING:
    from nokv.api.types import Row


class DirectoryEndpoint:
    """A directory as source or target. `name` is for messages, and the user types `short_name` to confirm a loss."""

    def __init__(self, path: str, family: str | None) -> None:
        path = directory_name(path)
        self.name = os.path.realpath(path)
        self.short_name = os.path.basename(os.path.abspath(path))
        self._path = path
        self._family = family

    def read(self) -> BulkRows:
        """Open the source. A read-only directory does not change, even while another process writes to it."""
        return self._open(write=False)

    def is_declared(self, family: str) -> bool:
        with self.read() as rows:
            return rows.hidden_value(declaration_key(family)) is not None

    def preview(self) -> BulkRows | None:
        """Open the target of a dry run. Return None if it does not exist yet."""
        require_readable(self._path, write=True)
        if not os.path.exists(self._path) or not os.listdir(self._path):
            return None
        open_directory(self._path, write=False).close()  # raises if it is not a database
        try:
            return self._open(write=False)
        except NotFound:  # The database lacks the family.
            return None

    def write(self) -> BulkRows:
        """Open the target. A missing directory or family is created."""
        return self._open(write=True)

    def open_store(self) -> nokv.DB | None:
        """Open the directory once more, to read it through `nokv.api`. Return None if it does not exist yet."""
        return open_directory(self._path, write=False) if os.path.isdir(self._path) and os.listdir(self._path) else None

    def prepare_for(self, source: Endpoint) -> None:
        """Create a missing directory, for its owner only if `source` is a server or a private directory."""
        if not os.path.lexists(self._path) and (isinstance(source, ServerEndpoint) or is_private(source.name)):
            make_private_directory(self._path)

    def check_rows(self, rows: list[Row]) -> None:
        """Accept all rows, because a directory supports expiry and takes larger values than any server."""

    def _open(self, *, write: bool) -> BulkRows:
        require_readable(self._path, write=write)
        db = open_directory(self._path, write=write, create=write, join=True)
        try:
            return DirectoryRows(db, self._family, create_family=write)
        except BaseException:
            db.close()
            raise


class ServerEndpoint:
    """A cluster, an etcd or a TiKV, with the interface of `DirectoryEndpoint`. Its names have no password in them."""

    def __init__(self, url: str, tls_dir: str | None, timeout_s: float) -> None:
        # A copy between directories does not need the client, which takes long to import.
        from nokv.backup.transfer.cluster import ClusterRows
        from nokv.client.address import parse_address

        address = parse_address(url)
        self.name = str(address)
        self.short_name = address.hosts[0]
        self._rows = ClusterRows.connect([url], timeout_s=timeout_s, tls_dir=tls_dir)
        self.check_rows = self._rows.inner.check_rows
        self._connect = partial(nokv.connect, [url], timeout_s=timeout_s, tls_dir=tls_dir)

    def open_store(self) -> Any:
        """Connect once more, to read through `nokv.api`."""
        return self._connect()

    def read(self) -> BulkRows:
        return self._rows

    preview = write = read  # One connection serves all three purposes.

    @property
    def has_families(self) -> bool:
        return self._rows.inner.client.mode == "cluster"

    def is_declared(self, family: str) -> bool:
        return self._rows.hidden_value(declaration_key(family)) is not None

    def family(self, name: str, *, create: bool) -> BulkRows | None:
        """Return a family of the target, or None if it does not exist. etcd and TiKV have only their plain keys."""
        if not self.has_families:
            return self.read()
        try:
            return self.read().family(name, create=create)
        except NotFound:
            return None

    def pin(self, at: int, prefix: bytes | None) -> int:
        """Make all reads use the timestamp `at`, or the present one if it is 0, and return it."""
        return self._rows.pin(at, prefix)


Endpoint = DirectoryEndpoint | ServerEndpoint


class ResumeMarker:
    """The timestamp of an unfinished copy, as the name of an empty file. If it is lost, the copy starts again."""

    def __init__(self, source: Endpoint, target: Endpoint, prefix: bytes | None, *families: str | None) -> None:
        state = os.environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state")
        self._folder = Path(state, "nokv", "copy")
        # The stem of the file's name is a hash of what is copied, and where to.
        identity = (source.name, target.name, prefix, *filter(None, families))
        self._stem = hashlib.sha256(repr(identity).encode()).hexdigest()[:32]

    def _files(self) -> list[Path]:
        """Return the markers of this copy, which are empty files named STEM.TIMESTAMP."""
        named = self._folder.glob(f"{self._stem}.*") if os.path.isdir(self._folder) else ()
        return [file for file in named if file.suffix.removeprefix(".").isdecimal() and not file.lstat().st_size]

    def read(self) -> int:
        """Return the timestamp, or 0 if there is none."""
        return max((int(file.suffix.removeprefix(".")) for file in self._files()), default=0)

    def write(self, timestamp: int) -> None:
        self.remove()
        self._folder.mkdir(parents=True, exist_ok=True)
        (self._folder / f"{self._stem}.{timestamp}").touch()

    def remove(self) -> None:
        for file in self._files():
            file.unlink(missing_ok=True)
