"""Keeps the notes on the encodings of a cluster's families (nokv/api/encodings.py) as keys beside the catalog."""

import math
import time
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any

from nokv.api.encodings import ENCODINGS, Note, NotesNeeded, notes_to_add
from nokv.client.backend import Backend, Scan
from nokv.client.keyspaces import Family, resolve
from nokv.cluster.keyspace import NOTES_PREFIX, Keyspace
from nokv.errors import NotFound

type Wait = Callable[[Coroutine[Any, Any, Any]], Any]
FRESH_S = 1.0
"""The notes are read again after this time, if a view still meets doubtful bytes."""
_ALL_NOTES = [Note(key, value) for key in ENCODINGS for value in ENCODINGS]


def notes_of(backend: Backend, family: Family, wait: Wait | None) -> FamilyNotes | None:
    """Return the notes of a family, or None on etcd and TiKV. `wait` runs a coroutine for a blocking client."""
    if backend.mode != "cluster":
        return None
    key = family.id if isinstance(family, Keyspace) else family
    found: FamilyNotes | None = backend.notes.get(key)
    return found or backend.notes.setdefault(key, FamilyNotes(backend, family, wait))


class FamilyNotes:
    """See `Notes`."""

    def __init__(self, backend: Backend, family: Family, wait: Wait | None) -> None:
        self.codecs: dict[Any, Any] = {}
        self._origin = backend
        self._family = family
        self._wait = wait
        self._loaded: list[Note] = []
        self._loaded_s = -math.inf

    @property
    def _backend(self) -> Backend:
        return self._origin.successor() if self._origin.deadlines.forked else self._origin

    def read(self) -> list[Note]:
        if time.monotonic() - self._loaded_s > FRESH_S:
            if self._wait is None:
                raise NotesNeeded(self._load)
            self._wait(self._load())
        return self._loaded

    def add(self, note: Note) -> None:
        if self._wait is not None:
            self._wait(self._store(note))
            return

        async def store_once() -> None:
            await self._store(note)
            unfixed.pop(store_once, None)

        unfixed = self._backend.unfixed  # Every write first awaits these functions.
        unfixed[store_once] = None

    async def _load(self) -> None:
        _, self._loaded = await self._stored()
        self._loaded_s = time.monotonic()

    async def _stored(self) -> tuple[Keyspace, list[Note]]:
        backend = self._backend
        deadline = backend.deadlines.deadline(None)
        space = await resolve(backend, self._family, deadline)
        values = await backend.read_keys(list(map(partial(_key_of, space), _ALL_NOTES)), 0, deadline, follower=False)
        return space, [note for note, value in zip(_ALL_NOTES, values, strict=True) if value is not None]

    async def _store(self, note: Note) -> None:
        backend = self._backend
        try:
            space, stored = await self._stored()
            first = Scan(*space.bounds(b"", b""), limit=1, values=False)
            is_empty = not stored and not [pair async for pair in backend.scan(first, None, None)]
        except NotFound:  # There is no such family, as the write itself will say.
            return
        if added := notes_to_add(note, stored, is_empty):
            await backend.write([(_key_of(space, each), b"") for each in added], backend.deadlines.deadline(None))
        self._loaded_s = -math.inf


def _key_of(space: Keyspace, note: Note) -> bytes:
    return NOTES_PREFIX + f"{space.id}-{note.key}-{note.value}".encode()
