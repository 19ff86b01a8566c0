"""Transactions on a directory. `write_if` checks their conditions while no process writes, so they cannot conflict."""

from collections.abc import Callable, Mapping
from typing import Any

from nokv.aio.db import AsyncDB
from nokv.aio.handles import on_thread
from nokv.engine.db import DB
from nokv.engine.keyversions import get_versioned
from nokv.engine.server_api import new_batch, now_ms
from nokv.gateways.grpc.conditions import FamilyKey, holds
from nokv.pb import data_pb2 as pb

_State = tuple[list[int], dict[FamilyKey, int | None]]
"""The positions of the conditions that do not hold, and the expiry times that the writes keep."""


class _Changed(Exception):
    """The state from which a batch was made is out of date."""


class DirectoryTransactions:
    """The `Transactions` of a directory. `check_size(size)` raises if a call may not read this many bytes."""

    def __init__(self, store: AsyncDB, check_size: Callable[[int], None]) -> None:
        self._store = store
        self._check_size = check_size

    async def apply(self, request: pb.TxnRequest, families: Mapping[str, Any]) -> list[int]:
        """Write if all conditions hold, and return the positions of those that do not. `families` is by name."""
        return await on_thread(self._store, lambda db: self._apply(db, request, families))

    async def get_with_ttl(self, family: Any, key: bytes, *, with_version: bool) -> pb.GetResult:
        """Read a value, its time to live and, if asked for, its version, all from one snapshot."""

        def read(db: DB) -> pb.GetResult:
            if with_version:
                _start_versions(db)
            with db.snapshot() as snapshot:
                view = _view_of(snapshot, family)
                value, version = get_versioned(db, view, key) if with_version else (view.get(key), None)
                expiry = _expiry_of(view, key)
            # 0 means that it never expires, so a value that is about to expire gets 1.
            ttl_ms = 0 if expiry is None else max(expiry - now_ms(db), 1)
            return pb.GetResult(found=value is not None, value=value, version=version, ttl_ms=ttl_ms)

        return await on_thread(self._store, read)

    async def wait_for_turn(self, family: str, key: bytes) -> None:
        """Return at once, because other writes do not disturb these transactions."""

    def _apply(self, db: DB, request: pb.TxnRequest, families: Mapping[str, Any]) -> list[int]:
        """Build the batch from a snapshot, and write it if that state still holds. Otherwise start again."""

        def check() -> None:
            """Raise _Changed unless no condition fails now, and the `expiries` of the loop below are still right."""
            if (request.conditions or expiries) and self._state(db, request, families) != ([], expiries):
                raise _Changed

        if any(condition.HasField("version_equals") for condition in request.conditions):
            _start_versions(db)
        while True:
            failed, expiries = self._state(db, request, families)  # This waits for the disk, so that `check` need not.
            if failed or not request.writes:
                return failed

            batch = new_batch(db)
            for write in request.writes:
                family = families[write.family]
                if write.delete:
                    batch.delete(write.key, family)
                elif write.keep_ttl:
                    batch.put(write.key, write.put, family, expires_at_ms=expiries[write.family, write.key])
                else:
                    batch.put(write.key, write.put, family, ttl_ms=write.ttl_ms or None)

            try:
                db.write_if(batch, check)
            except _Changed:
                continue
            return []

    def _state(self, db: DB, request: pb.TxnRequest, families: Mapping[str, Any]) -> _State:
        """Check the conditions, and read the expiry times to keep, in one snapshot."""
        failed: list[int] = []
        counted: set[FamilyKey] = set()  # a value counts once towards `size`, even if several conditions name it
        size = 0
        with db.snapshot() as snapshot:
            views = {name: _view_of(snapshot, family) for name, family in families.items()}
            for position, condition in enumerate(request.conditions):
                view, key = views[condition.family], condition.key
                by_version = condition.HasField("version_equals")
                value, version = get_versioned(db, view, key) if by_version else (view.get(key), None)
                if value and (condition.family, key) not in counted:
                    counted.add((condition.family, key))
                    size += len(value)
                    self._check_size(size)
                if not holds(condition, value, version):
                    failed.append(position)
            kept = ((write.family, write.key) for write in request.writes if write.keep_ttl)
            return failed, {(name, key): _expiry_of(views[name], key) for name, key in kept}


def _start_versions(db: DB) -> None:
    """Make the directory keep versions. The first use of one writes, so it must come before the snapshot."""
    db.get_versioned(b"")


def _view_of(snapshot: Any, family: Any) -> Any:
    """Return the snapshot's view of a family. None is the default family."""
    return snapshot if family is None else snapshot.family(family.name)


def _expiry_of(view: Any, key: bytes) -> int | None:
    """Return the Unix time in milliseconds at which a key expires, or None if it does not or is missing."""
    with view.iterator(key, key + b"\0") as entry:
        return entry.expires_at_ms if entry.seek_first() else None
