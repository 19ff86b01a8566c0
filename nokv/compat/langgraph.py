"""A checkpointer for LangGraph in a directory, a shared directory or a cluster. It needs the extra `langgraph`.

    with nokv.open("data", shared=True) as db:
        graph = builder.compile(checkpointer=NoKVSaver(db))

Each record is a line of JSON, which begins with the serializer's type, and then the serialized value:

    (HEAD, thread, namespace, checkpoint, "", 0)         the parent's id; the metadata
    (STATE, thread, namespace, checkpoint, "", 0)        the whole checkpoint
    (WRITE, thread, namespace, checkpoint, task, index)  the channel and the task's path; a pending write

The left column is the record's key. The right one has the other fields of the JSON line and, after a semicolon, the
value. A *thread* is LangGraph's word for one conversation with a graph.

The metadata is separate from the state, so that a filtered listing does not read the states that it leaves out.
"""

from __future__ import annotations  # noqa: TID251 - public signatures name types that are imported on demand

import asyncio
import json
import random
from collections.abc import AsyncIterator, Container, Iterable, Iterator, Mapping, Sequence
from itertools import groupby, islice
from operator import itemgetter
from typing import TYPE_CHECKING, Any, NamedTuple

from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.base import (
    WRITES_IDX_MAP,
    BaseCheckpointSaver,
    ChannelVersions,
    Checkpoint,
    CheckpointMetadata,
    CheckpointTuple,
    PendingWrite,
    get_checkpoint_id,
    get_checkpoint_metadata,
)
from langgraph.checkpoint.serde.base import SerializerProtocol

from nokv._ext.base.scopes import Outside
from nokv.compat.blobs import Blobs, Key

if TYPE_CHECKING:  # The oldest supported version of LangGraph lacks this name.
    from langgraph.checkpoint.base import DeltaChannelHistory

__all__ = ["NoKVSaver"]

_KINDS = _HEAD, _STATE, _WRITE = "head", "state", "write"
_KEY_TYPES = (str, str, str, str, str, int)  # kind, thread, namespace, checkpoint, task, index
_NO_TASK = ("", 0)  # the task and the index in the key of a head or a state


class _Place(NamedTuple):
    """The part of a record's key that names its checkpoint."""

    thread: str
    namespace: str
    checkpoint_id: str


class _TextVersion(str):
    """The version of a channel as LangGraph's own checkpointers write it: a counter, a dot and a random fraction.

    A graph compares all versions of a thread. It may also ask for a first version, which is an integer, in a thread
    that was copied from such a checkpointer. So this text can be compared with a number too."""

    __slots__ = ()

    @property
    def counter(self) -> int:
        return int(self.partition(".")[0] or 0)  # A graph takes the empty text for the version before the first.

    def __lt__(self, other: Any) -> bool:
        return super().__lt__(other) if isinstance(other, str) else bool(self.counter < other)

    def __gt__(self, other: Any) -> bool:
        return super().__gt__(other) if isinstance(other, str) else bool(self.counter > other)

    def __reduce__(self) -> tuple[Any, ...]:
        return str, (str(self),)


class _Backwards:
    """Reads the records of one kind in a thread and a namespace, going back from `last_id` or from the newest."""

    def __init__(self, blobs: Blobs, prefix: Key, last_id: str | None) -> None:
        end = (*prefix, last_id + "\0") if last_id else (*prefix[:-1], prefix[-1] + "\0")
        self._groups = groupby(blobs.items(prefix, end, reverse=True), lambda item: _place_of(item[0]).checkpoint_id)
        self._next: tuple[str, Iterator[tuple[Key, bytes]]] | None = None  # a group that was too old for the last call

    def take(self, checkpoint_id: str | None) -> list[tuple[Key, bytes]]:
        """Return the records of a checkpoint, or with None of the next one. Each call must name an older one."""
        while group := self._next or next(self._groups, None):
            found_id, records = group
            if checkpoint_id and found_id < checkpoint_id:
                self._next = group
                break
            self._next = None
            if not checkpoint_id or found_id == checkpoint_id:
                return list(records)
        return []


class NoKVSaver(BaseCheckpointSaver[Any]):
    """Keeps checkpoints in one family of `db`, which `nokv.open` or `nokv.connect` has returned.

    The same object serves blocking graphs and those that run on asyncio, whose calls it makes on threads. Each call
    that writes is one transaction. A state is stored in pieces, so it may be larger than a cluster's longest value.
    """

    def __init__(self, db: Any, family: str = "langgraph", *, serde: SerializerProtocol | None = None) -> None:
        super().__init__(serde=serde)
        self.db = db
        # A handle that is read-only refuses `create=True` even if the family exists.
        self._blobs = Blobs(db.family(family, create=family not in db.families()), *_KEY_TYPES)

    # -- reading ------------------------------------------------------------------------------------------------------
    def get_tuple(self, config: RunnableConfig) -> CheckpointTuple | None:
        """Return the checkpoint that `config` names, or else the newest one of its thread and namespace, or None."""
        thread, namespace = _thread_of(config), config["configurable"].get("checkpoint_ns", "")
        with self.db.snapshot() as snapshot:
            blobs = self._blobs.within(snapshot)
            if checkpoint_id := get_checkpoint_id(config):
                return self._load(blobs, _Place(thread, namespace, checkpoint_id), wanted={})
            for key, _size in blobs.sizes((_HEAD, thread, namespace), reverse=True, limit=1):
                return self._load(blobs, _place_of(key), wanted={})
        return None

    def list(
        self,
        config: RunnableConfig | None,
        *,
        filter: dict[str, Any] | None = None,
        before: RunnableConfig | None = None,
        limit: int | None = None,
    ) -> Iterator[CheckpointTuple]:
        """Yield the matching checkpoints, the newest first."""
        only_id = None if config is None else get_checkpoint_id(config)
        before_id = None if before is None else get_checkpoint_id(before)

        def matching() -> Iterator[CheckpointTuple]:
            for place in self._places(config):
                if (only_id and place.checkpoint_id != only_id) or (before_id and place.checkpoint_id >= before_id):
                    continue
                with self.db.snapshot() as snapshot:
                    found = self._load(self._blobs.within(snapshot), place, filter or {})
                if found is not None:
                    yield found

        return islice(matching(), None if limit is None else max(limit, 0))

    def _places(self, config: RunnableConfig | None) -> Iterable[_Place]:
        """Return the checkpoints in the thread and the namespace that `config` names, if any, the newest first."""
        prefix = [_HEAD] if config is None else [_HEAD, _thread_of(config)]
        namespace = None if config is None else config["configurable"].get("checkpoint_ns")
        if namespace is not None:  # Ids rise with time, so the checkpoints of one namespace are already in order.
            return (_place_of(key) for key, _size in self._blobs.sizes((*prefix, namespace), reverse=True))
        places = [_place_of(key) for key, _size in self._blobs.sizes(tuple(prefix))]
        return sorted(places, key=lambda place: place.checkpoint_id, reverse=True)

    def _load(self, blobs: Blobs, place: _Place, wanted: dict[str, Any]) -> CheckpointTuple | None:
        """Return a checkpoint, or None if it does not exist or if its metadata differs from `wanted`."""
        head = blobs.read((_HEAD, *place, *_NO_TASK))
        if head is None:
            return None
        metadata, (parent_id,) = self._decode(head)
        if any(metadata.get(name) != value for name, value in wanted.items()):
            return None

        state = blobs.read((_STATE, *place, *_NO_TASK))
        assert state is not None, "the head and the state are written together"
        writes = self._pending_writes(blobs.items((_WRITE, *place)))
        parent = _config_of(place._replace(checkpoint_id=parent_id)) if parent_id else None
        checkpoint, _no_fields = self._decode(state)
        for versions in (checkpoint.get("channel_versions", {}), *checkpoint.get("versions_seen", {}).values()):
            versions.update({name: _TextVersion(each) for name, each in versions.items() if isinstance(each, str)})
        return CheckpointTuple(_config_of(place), checkpoint, metadata, parent, [*writes])

    def _pending_writes(
        self, records: Iterable[tuple[Key, bytes]], channels: Container[str] | None = None
    ) -> Sequence[PendingWrite]:
        """Return the writes of one checkpoint to these channels, or to all, in the order in which a graph applies them.

        That is the order of the tasks' paths. The keys have only the tasks' ids, which are hashes."""
        writes = []
        for (*_, task_id, index), record in records:
            channel, task_path = _fields(record)
            if channels is None or channel in channels:
                value, _ = self._decode(record)
                writes.append(((task_path, task_id, index), (task_id, channel, value)))
        return [write for _order, write in sorted(writes, key=itemgetter(0))]

    # -- the history of a DeltaChannel --------------------------------------------------------------------------------
    def get_delta_channel_history(
        self, *, config: RunnableConfig, channels: Sequence[str]
    ) -> Mapping[str, DeltaChannelHistory]:
        """Return for each channel its value in the nearest ancestor of a checkpoint that has one, and the writes since.

        The base class loads each ancestor by itself, which takes several requests to a cluster for each step."""
        histories: dict[str, DeltaChannelHistory] = {channel: {"writes": []} for channel in channels}
        remaining = set(channels)
        with self.db.snapshot() as snapshot:
            for state, records in self._ancestors(self._blobs.within(snapshot), config) if channels else ():
                for write in reversed(self._pending_writes(records, remaining)):
                    _task_id, channel, _value = write
                    histories[channel]["writes"].append(write)
                checkpoint, _no_fields = self._decode(state)
                for channel in remaining & checkpoint["channel_values"].keys():
                    histories[channel]["seed"] = checkpoint["channel_values"][channel]
                    remaining.remove(channel)
                if not remaining:
                    break
        for history in histories.values():
            history["writes"].reverse()
        return histories

    def _ancestors(self, blobs: Blobs, config: RunnableConfig) -> Iterator[tuple[bytes, Sequence[tuple[Key, bytes]]]]:
        """Yield the records of the state and of the writes of each ancestor of a checkpoint, the nearest first.

        Ids rise with time, so three scans that go back side by side meet all ancestors. They pass over the checkpoints
        of other branches, and begin again if a parent's id is not lower than its child's."""
        thread, namespace = _thread_of(config), config["configurable"].get("checkpoint_ns", "")
        wanted, is_ancestor = get_checkpoint_id(config), False
        while True:
            heads, states, writes = (_Backwards(blobs, (kind, thread, namespace), wanted) for kind in _KINDS)
            while found := heads.take(wanted):
                ((key, head),) = found
                checkpoint_id = _place_of(key).checkpoint_id
                if is_ancestor:
                    ((_, state),) = states.take(checkpoint_id)
                    yield state, writes.take(checkpoint_id)
                (wanted,), is_ancestor = _fields(head), True
                if not wanted or wanted == checkpoint_id:
                    return
                if wanted > checkpoint_id:
                    break
            else:
                return

    # -- writing ------------------------------------------------------------------------------------------------------
    def put(
        self,
        config: RunnableConfig,
        checkpoint: Checkpoint,
        metadata: CheckpointMetadata,
        new_versions: ChannelVersions,
    ) -> RunnableConfig:
        """Store a checkpoint whose parent is the one in `config`, and return the config that names the new one."""
        place = _Place(_thread_of(config), config["configurable"].get("checkpoint_ns", ""), checkpoint["id"])
        head = self._encode(get_checkpoint_metadata(config, metadata), get_checkpoint_id(config))
        state = self._encode(checkpoint)

        def write(transaction: object) -> None:
            blobs = self._blobs.within(transaction)
            blobs.write((_HEAD, *place, *_NO_TASK), head)
            blobs.write((_STATE, *place, *_NO_TASK), state)

        with Outside():
            self.db.run(write)
        return _config_of(place)

    def put_writes(
        self, config: RunnableConfig, writes: Sequence[tuple[str, Any]], task_id: str, task_path: str = ""
    ) -> None:
        """Store a task's results, as (channel, value), with the checkpoint in `config`."""
        settings = config["configurable"]
        place = _Place(_thread_of(config), settings.get("checkpoint_ns", ""), settings["checkpoint_id"])
        records = {
            WRITES_IDX_MAP.get(channel, index): self._encode(value, channel, task_path)
            for index, (channel, value) in enumerate(writes)
        }

        def write(transaction: object) -> None:
            blobs = self._blobs.within(transaction)
            for index, record in records.items():
                # A task that is repeated keeps its first results. Errors and interrupts have negative indexes, and
                # replace the earlier ones.
                key = (_WRITE, *place, task_id, index)
                if index < 0 or blobs.size(key) is None:
                    blobs.write(key, record)

        with Outside():
            self.db.run(write)

    def delete_thread(self, thread_id: str) -> None:
        def delete(transaction: object) -> None:
            for kind in _KINDS:
                self._blobs.within(transaction).delete_range((kind, str(thread_id)))

        with Outside():
            self.db.run(delete)

    def get_next_version(self, current: int | str | None, channel: None) -> int | str:
        """Return the version of a channel after `current`, in the same form. A new thread has integers."""
        if not isinstance(current, str):
            return (current or 0) + 1
        return _TextVersion(f"{_TextVersion(current).counter + 1:032}.{random.random():016}")

    def _encode(self, value: object, *fields: str | None) -> bytes:
        """Return a record: a JSON line with the serializer's type and `fields`, and then the serialized value."""
        kind, data = self.serde.dumps_typed(value)
        return json.dumps([kind, *fields]).encode() + b"\n" + data

    def _decode(self, record: bytes) -> tuple[Any, Sequence[Any]]:
        """Return the value and the fields of a record."""
        line, _, data = record.partition(b"\n")
        kind, *fields = json.loads(line)
        return self.serde.loads_typed((kind, data)), fields

    # -- asyncio ------------------------------------------------------------------------------------------------------
    async def aget_tuple(self, config: RunnableConfig) -> CheckpointTuple | None:
        return await asyncio.to_thread(self.get_tuple, config)

    async def alist(
        self,
        config: RunnableConfig | None,
        *,
        filter: dict[str, Any] | None = None,
        before: RunnableConfig | None = None,
        limit: int | None = None,
    ) -> AsyncIterator[CheckpointTuple]:
        found = self.list(config, filter=filter, before=before, limit=limit)
        while (checkpoint := await asyncio.to_thread(next, found, None)) is not None:
            yield checkpoint

    async def aget_delta_channel_history(
        self, *, config: RunnableConfig, channels: Sequence[str]
    ) -> Mapping[str, DeltaChannelHistory]:
        return await asyncio.to_thread(self.get_delta_channel_history, config=config, channels=channels)

    async def aput(
        self,
        config: RunnableConfig,
        checkpoint: Checkpoint,
        metadata: CheckpointMetadata,
        new_versions: ChannelVersions,
    ) -> RunnableConfig:
        return await asyncio.to_thread(self.put, config, checkpoint, metadata, new_versions)

    async def aput_writes(
        self, config: RunnableConfig, writes: Sequence[tuple[str, Any]], task_id: str, task_path: str = ""
    ) -> None:
        await asyncio.to_thread(self.put_writes, config, writes, task_id, task_path)

    async def adelete_thread(self, thread_id: str) -> None:
        await asyncio.to_thread(self.delete_thread, thread_id)


def _fields(record: bytes) -> Sequence[Any]:
    """Return the fields of a record, without decoding its value."""
    line: list[Any] = json.loads(record[: record.index(b"\n")])
    return line[1:]


def _place_of(key: tuple[Any, ...]) -> _Place:
    _kind, thread, namespace, checkpoint_id, *_ = key
    return _Place(thread, namespace, checkpoint_id)


def _thread_of(config: RunnableConfig) -> str:
    return str(config["configurable"]["thread_id"])  # Programs also pass numbers and UUIDs.


def _config_of(place: _Place) -> RunnableConfig:
    thread, namespace, checkpoint_id = place
    return {"configurable": {"thread_id": thread, "checkpoint_ns": namespace, "checkpoint_id": checkpoint_id}}
