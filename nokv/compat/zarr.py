"""A store for zarr 3 in a directory, a shared directory or a cluster. It needs the extra `zarr`.

    with nokv.open("data") as db:
        images = zarr.create_array(NoKVStore(db), name="images", shape=(1000, 256, 256), dtype="uint8")

zarr calls a store from an event loop of its own, so the store takes a blocking handle and uses it on threads.
"""

import asyncio
import builtins
from collections.abc import AsyncIterator, Callable, Iterable
from typing import Any

from zarr.abc.store import ByteRequest, OffsetByteRequest, RangeByteRequest, Store, SuffixByteRequest
from zarr.core.buffer import Buffer, BufferPrototype, default_buffer_prototype

from nokv._ext.base.scopes import Outside
from nokv.compat.blobs import Blobs, Key

__all__ = ["NoKVStore"]

PAGE_KEYS = 1_000
"""A listing reads this many keys at a time."""
_LAST_CHARACTER = chr(0x10FFFF)  # `prefix + _LAST_CHARACTER` sorts after the keys that begin with the prefix
_AFTER_SLASH = chr(ord("/") + 1)  # `name + _AFTER_SLASH` sorts right after all keys in the folder `name/`


class NoKVStore(Store):
    """Keeps zarr's objects in one family of `db`, which `nokv.open` or `nokv.connect` has returned.

    A missing family is created, even for a store that is `read_only`, because zarr expects that to open as an empty
    one. Closing the store leaves `db` open. The store can be pickled whenever `db` can.
    """

    supports_writes = True
    supports_deletes = True
    supports_listing = True

    def __init__(self, db: Any, family: str = "zarr", *, read_only: bool = False) -> None:
        super().__init__(read_only=read_only)
        self.db = db
        self.family = family
        # A handle that is read-only refuses `create=True` even if the family exists.
        # The key of a blob is a tuple, which here has one string: zarr's key.
        self._blobs = Blobs(db.family(family, create=family not in db.families()), str)

    def with_read_only(self, read_only: bool = False) -> NoKVStore:
        return type(self)(self.db, self.family, read_only=read_only)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, NoKVStore) and str(self) == str(other)

    def __str__(self) -> str:
        place = ",".join(self.db.coordinators) if hasattr(self.db, "coordinators") else self.db.path
        return f"nokv://{place}/{self.family}"

    def __repr__(self) -> str:
        return f"NoKVStore({str(self)!r})"

    # -- reading ------------------------------------------------------------------------------------------------------
    def get_sync(
        self, key: str, *, prototype: BufferPrototype | None = None, byte_range: ByteRequest | None = None
    ) -> Buffer | None:
        self._is_open = True  # zarr's flag; there is nothing to open here
        value = self._read((key,), byte_range)
        return None if value is None else (prototype or default_buffer_prototype()).buffer.from_bytes(value)

    def _read(self, key: Key, byte_range: ByteRequest | None) -> bytes | None:
        """Return an object or a part of it, or None if it is missing."""
        match byte_range:
            case None:
                return self._blobs.read(key)
            case RangeByteRequest(start, end):
                return self._blobs.read(key, start, end)
            case OffsetByteRequest(offset):
                return self._blobs.read(key, offset)
            case SuffixByteRequest(suffix):  # the size and the bytes must be those of one version
                with self.db.snapshot() as snapshot:
                    blobs = self._blobs.within(snapshot)
                    return blobs.read(key, max(0, (blobs.size(key) or 0) - suffix))
        raise ValueError(f"Unexpected byte_range, got {byte_range}.")

    async def get(
        self, key: str, prototype: BufferPrototype | None = None, byte_range: ByteRequest | None = None
    ) -> Buffer | None:
        return await asyncio.to_thread(self.get_sync, key, prototype=prototype, byte_range=byte_range)

    async def get_partial_values(
        self, prototype: BufferPrototype, key_ranges: Iterable[tuple[str, ByteRequest | None]]
    ) -> builtins.list[Buffer | None]:
        return await asyncio.gather(*(self.get(key, prototype, byte_range) for key, byte_range in key_ranges))

    async def exists(self, key: str) -> bool:
        return await asyncio.to_thread(self._blobs.size, (key,)) is not None

    async def getsize(self, key: str) -> int:
        size = await asyncio.to_thread(self._blobs.size, (key,))
        if size is None:
            raise FileNotFoundError(key)
        return size

    # -- listing ------------------------------------------------------------------------------------------------------
    def list(self) -> AsyncIterator[str]:
        return self.list_prefix("")

    async def list_prefix(self, prefix: str) -> AsyncIterator[str]:
        """Yield all keys below the folder `prefix`, as zarr's LocalStore does. zarr passes paths without a slash."""
        folder = _as_folder(prefix)
        start = folder
        while page := await asyncio.to_thread(self._page, start, folder):
            for name in page:
                yield name
            start = page[-1] + "\0"  # the first possible key after this page

    def _page(self, start: str, prefix: str) -> builtins.list[str]:
        """Return the first keys from `start` on that begin with `prefix`."""
        return [name for (name,), _ in self._blobs.sizes((start,), (prefix + _LAST_CHARACTER,), limit=PAGE_KEYS)]

    async def list_dir(self, prefix: str) -> AsyncIterator[str]:
        """Yield the names of the objects and folders that are directly in the folder `prefix`, each once."""
        folder = _as_folder(prefix)
        start = folder
        seen: set[str] = set()  # A name can be both an object and a folder, which need not be neighbours.
        while page := await asyncio.to_thread(self._page, start, folder):
            for name in page:
                child, _slash, _rest = name.removeprefix(folder).partition("/")
                if child not in seen:
                    seen.add(child)
                    yield child
            # If the page ends inside a child, jump over its other keys, which may be millions of chunks.
            start = page[-1] + "\0" if page[-1] == folder + child else folder + child + _AFTER_SLASH

    # -- writing ------------------------------------------------------------------------------------------------------
    def _change(self, change: Callable[[Blobs], None]) -> None:
        """Call `change` inside a transaction, and again after a conflict."""
        self._check_writable()
        self._is_open = True
        with Outside():
            self.db.run(lambda transaction: change(self._blobs.within(transaction)))

    def set_sync(self, key: str, value: Buffer) -> None:
        data = _bytes_of(value)
        self._change(lambda blobs: blobs.write((key,), data))

    def delete_sync(self, key: str) -> None:
        self._change(lambda blobs: blobs.delete((key,)))

    async def set(self, key: str, value: Buffer) -> None:
        await asyncio.to_thread(self.set_sync, key, value)

    async def set_if_not_exists(self, key: str, value: Buffer) -> None:
        data = _bytes_of(value)

        def add(blobs: Blobs) -> None:
            if blobs.size((key,)) is None:
                blobs.write((key,), data)

        await asyncio.to_thread(self._change, add)

    async def delete(self, key: str) -> None:
        await asyncio.to_thread(self.delete_sync, key)

    async def delete_dir(self, prefix: str) -> None:
        folder = _as_folder(prefix)
        await asyncio.to_thread(self._change, lambda blobs: blobs.delete_range((folder,), (folder + _LAST_CHARACTER,)))


def _as_folder(prefix: str) -> str:
    """Return the prefix with exactly one slash at its end, or "" for the root."""
    return prefix.rstrip("/") + "/" if prefix.strip("/") else ""


def _bytes_of(value: object) -> bytes:
    if not isinstance(value, Buffer):
        raise TypeError(
            f"NoKVStore.set(): `value` must be a Buffer instance. Got an instance of {type(value)} instead."
        )
    return value.to_bytes()
