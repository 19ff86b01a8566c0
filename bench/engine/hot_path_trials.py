"""The work of the five compiled hot paths, and the same work for their rivals. `bench.engine.hot_paths` measures them.

NoKV's side runs through an open database, or through the function that the servers call. A rival uses its own objects
and formats. Keys have 16 bytes and come in random order, and values have 100 random bytes.
"""

import collections
import contextlib
import functools
import random
import shutil
import struct
import tempfile
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Any

import rocksdict
from google.protobuf import descriptor_pb2, message_factory
from sortedcontainers import SortedDict

import nokv
from nokv._ext.cluster.mvcc import split_versioned_key, versioned_key
from nokv.cluster.multiraft.wire import decode_messages, encode_messages
from nokv.cluster.raft.types import Entry, EntryKind, Message, MessageType

OURS = "NoKV"
BATCH_PAIRS = 100
BUFFER_BYTES = 64 << 20  # RocksDB's default; no store flushes before it is asked to
MESSAGE_ENTRIES = 16
BATCH_MESSAGES = 8
ALL_BITS = (1 << 64) - 1
TIMESTAMP = struct.Struct(">Q")

Pairs = list[tuple[bytes, bytes]]


@dataclass(slots=True)
class Trial:
    """Work that is ready to be measured once."""

    work: Callable[[], Any]
    is_right: Callable[[Any], bool]  # receives the result of `work`


def prepare(path: str, side: str, entries: int, stack: contextlib.ExitStack) -> Trial:
    """Return a new trial of one side of a path. `stack` closes and removes its stores."""
    make, sides = PATHS[path]
    rng = random.Random(1)
    pairs = [(b"user:%011d" % number, rng.randbytes(100)) for number in rng.sample(range(10**11), entries)]
    return make(sides[side](stack), pairs)


def pieces(items: list[Any], size: int) -> list[list[Any]]:
    return [items[at : at + size] for at in range(0, len(items), size)]


def each(results: Callable[[], Iterable[Any]], expected: list[Any]) -> Trial:
    """Return a trial that drops each result at once, as a loop does. The check repeats the work."""
    return Trial(lambda: collections.deque(results(), 0), lambda _: list(results()) == expected)


# -- stores -----------------------------------------------------------------------------------------------------------
class NokvStore:
    """In every store, `write` takes a result of `batch` and skips the log, and `seek` finds the pair after each key."""

    def __init__(self, stack: contextlib.ExitStack) -> None:
        self.stack, self.folder = stack, stack.enter_context(tempfile.TemporaryDirectory())
        self.db = self.recover(f"{self.folder}/db")
        self.write = functools.partial(self.db.write, log=False)

    def recover(self, path: str) -> nokv.DB:
        db = nokv.open(path, durability="process", upper_compression="none", write_buffer_bytes=BUFFER_BYTES)
        return self.stack.enter_context(db)

    def batch(self, pairs: Pairs) -> nokv.WriteBatch:
        batch = nokv.WriteBatch()
        for key, value in pairs:
            batch.put(key, value)
        return batch

    def seek(self, keys: list[bytes]) -> Iterator[tuple[bytes, bytes]]:
        with self.db.iterator() as iterator:
            for key in keys:
                iterator.seek(key)
                yield iterator.item

    def scan(self) -> Iterable[tuple[bytes, bytes]]:
        return self.db.scan()

    def table_trial(self, pairs: Pairs) -> Trial:
        return flush_trial(self, pairs)


class RocksStore:
    def __init__(self, stack: contextlib.ExitStack) -> None:
        self.stack, self.folder = stack, stack.enter_context(tempfile.TemporaryDirectory())
        self.options, table = rocksdict.Options(raw_mode=True), rocksdict.BlockBasedOptions()
        table.set_bloom_filter(10, False)
        self.options.set_block_based_table_factory(table)
        self.options.set_compression_type(rocksdict.DBCompressionType.none())
        self.db = stack.enter_context(contextlib.closing(rocksdict.Rdict(f"{self.folder}/db", self.options)))
        unlogged = rocksdict.WriteOptions()
        unlogged.disable_wal = True
        self.write = functools.partial(self.db.write, write_opt=unlogged)

    def recover(self, path: str) -> rocksdict.Rdict:
        """Open for reading only, because RocksDB would otherwise also flush what it has replayed."""
        db = rocksdict.Rdict(path, self.options, access_type=rocksdict.AccessType.read_only())
        return self.stack.enter_context(contextlib.closing(db))

    def batch(self, pairs: Pairs) -> rocksdict.WriteBatch:
        batch = rocksdict.WriteBatch(raw_mode=True)
        for key, value in pairs:
            batch.put(key, value)
        return batch

    def seek(self, keys: list[bytes]) -> Iterator[tuple[bytes, bytes]]:
        iterator = self.db.iter()
        for key in keys:
            iterator.seek(key)
            yield iterator.key(), iterator.value()

    def scan(self) -> Iterable[tuple[bytes, bytes]]:
        return self.db.items()

    def table_trial(self, pairs: Pairs) -> Trial:
        return flush_trial(self, pairs)


class RocksFileWriter(RocksStore):
    def table_trial(self, pairs: Pairs) -> Trial:
        ordered, path = sorted(pairs), f"{self.folder}/external.sst"

        def work() -> None:
            writer = rocksdict.SstFileWriter(self.options)
            writer.open(path)
            for key, value in ordered:
                writer[key] = value
            writer.finish()

        def is_right(_: None) -> bool:
            self.db.ingest_external_file([path])
            return list(self.scan()) == ordered

        return Trial(work, is_right)


class SortedStore:
    """It keeps no versions, and holds the caller's objects instead of copying their bytes."""

    batch = dict

    def __init__(self, _: contextlib.ExitStack) -> None:
        self.db = SortedDict()
        self.write = self.db.update

    def seek(self, keys: list[bytes]) -> Iterator[tuple[bytes, bytes]]:
        for key in keys:
            found = next(self.db.irange(key))
            yield found, self.db[found]

    def scan(self) -> Iterable[tuple[bytes, bytes]]:
        return zip(self.db, map(self.db.get, self.db), strict=True)  # `items` would loop in Python


DiskStore = NokvStore | RocksStore
Store = DiskStore | SortedStore


def insert_trial(store: Store, pairs: Pairs) -> Trial:
    """A seek follows each batch, because NoKV links keys into its skiplist only when their order is needed."""
    batches = [store.batch(part) for part in pieces(pairs, BATCH_PAIRS)]

    def work() -> None:
        for batch in batches:
            store.write(batch)
            list(store.seek([b""]))

    return Trial(work, lambda _: list(store.scan()) == sorted(pairs))


def fill(store: Store, pairs: Pairs) -> None:
    insert_trial(store, pairs).work()


def get_trial(store: Store, pairs: Pairs) -> Trial:
    fill(store, pairs)
    wanted = random.Random(2).sample(pairs, len(pairs))
    keys = [bytes(bytearray(key)) for key, _ in wanted]  # new objects, which have not cached their hashes
    return each(lambda: map(store.db.get, keys), [value for _, value in wanted])


def seek_trial(store: Store, pairs: Pairs) -> Trial:
    fill(store, pairs)
    ordered = sorted(pairs)
    places = random.Random(2).choices(range(1, len(pairs)), k=len(pairs))
    keys = [ordered[at - 1][0] + b"\0" for at in places]  # absent keys, which no hash index finds
    return each(lambda: store.seek(keys), [ordered[at] for at in places])


def scan_trial(store: Store, pairs: Pairs) -> Trial:
    fill(store, pairs)
    return each(store.scan, sorted(pairs))


def put_trial(store: DiskStore, pairs: Pairs) -> Trial:
    def work() -> None:
        put = store.db.put
        for key, value in pairs:
            put(key, value)

    return Trial(work, lambda _: list(store.scan()) == sorted(pairs))


def replay_trial(store: DiskStore, pairs: Pairs) -> Trial:
    """A copy of the open directory is what a killed process would leave."""
    put_trial(store, pairs).work()
    copy = shutil.copytree(f"{store.folder}/db", f"{store.folder}/copy")
    return Trial(lambda: store.recover(copy), lambda db: list(db.items()) == sorted(pairs))


def flush_trial(store: DiskStore, pairs: Pairs) -> Trial:
    fill(store, pairs)
    return Trial(store.db.flush, lambda _: list(store.scan()) == sorted(pairs))


def table_scan_trial(store: DiskStore, pairs: Pairs) -> Trial:
    flush_trial(store, pairs).work()
    collections.deque(store.scan(), 0)  # This fills RocksDB's block cache.
    return each(store.scan, sorted(pairs))


# -- MVCC keys --------------------------------------------------------------------------------------------------------
KeyCodec = tuple[Callable[[bytes, int], bytes], Callable[[bytes], tuple[bytes, int]]]


def escape_key(key: bytes, ts: int) -> bytes:
    """Escaping zeros gives the same order as NoKV's groups of eight bytes, and needs no loop in Python."""
    return key.replace(b"\0", b"\0\xff") + b"\0\1" + TIMESTAMP.pack(ts ^ ALL_BITS)


def unescape_key(encoded: bytes) -> tuple[bytes, int]:
    return encoded[:-10].replace(b"\0\xff", b"\0"), TIMESTAMP.unpack_from(encoded, -8)[0] ^ ALL_BITS


def key_trial(codec: KeyCodec, pairs: Pairs, *, decoding: bool) -> Trial:
    encode, decode = codec
    keys, stamps = [key for key, _ in pairs], [(1 << 58) + at for at in range(len(pairs))]
    encoded = list(map(encode, keys, stamps, strict=True))
    if decoding:
        return each(lambda: map(decode, encoded), list(zip(keys, stamps, strict=True)))
    return each(lambda: map(encode, keys, stamps, strict=True), encoded)


# -- batches of Raft entries ------------------------------------------------------------------------------------------
HEADER = {"type": MessageType.APP, "to": 2, "sender": 1, "term": 3, "log_term": 3, "index": 1000, "commit": 1000}
Appends = list[list[dict[str, Any]]]
"""The fields of the entries of each message in a batch."""


class NokvMessages:
    """In both codecs, `read` takes every field of each entry, because protobuf creates Python objects only then."""

    encode = staticmethod(encode_messages)

    def batch(self, appends: Appends) -> Any:
        return [(1, Message(**HEADER, entries=[Entry(**entry) for entry in part])) for part in appends]

    def read(self, data: bytes) -> list[tuple[Any, ...]]:
        return [(e.term, e.index, e.kind, e.data) for _, message in decode_messages(data) for e in message.entries]


class ProtobufMessages:
    """It has the fields of etcd's raftpb that an append uses, and computes no checksum."""

    def __init__(self) -> None:
        field = descriptor_pb2.FieldDescriptorProto
        number = {"type": field.TYPE_UINT64}
        repeated = {"type": field.TYPE_MESSAGE, "label": field.LABEL_REPEATED}
        schema = {
            "Entry": {"term": number, "index": number, "kind": number, "data": {"type": field.TYPE_BYTES}},
            "Message": dict.fromkeys(["group", *HEADER], number) | {"entries": repeated | {"type_name": ".Entry"}},
            "Batch": {"messages": repeated | {"type_name": ".Message"}},
        }
        file = descriptor_pb2.FileDescriptorProto(name="raft.proto", syntax="proto3")
        for name, fields in schema.items():
            numbered = [field(name=key, number=at, **fields[key]) for at, key in enumerate(fields, 1)]
            file.message_type.add(name=name, field=numbered)
        self.batch_class = message_factory.GetMessages([file])["Batch"]
        self.encode = self.batch_class.SerializeToString

    def batch(self, appends: Appends) -> Any:
        return self.batch_class(messages=[{"group": 1, **HEADER, "entries": part} for part in appends])

    def read(self, data: bytes) -> list[tuple[Any, ...]]:
        messages = self.batch_class.FromString(data).messages
        return [(e.term, e.index, e.kind, e.data) for message in messages for e in message.entries]


def raft_trial(codec: NokvMessages | ProtobufMessages, pairs: Pairs, *, decoding: bool) -> Trial:
    entries = [{"term": 3, "index": at, "kind": EntryKind.NORMAL, "data": pair[1]} for at, pair in enumerate(pairs, 1)]
    parts = pieces(entries, MESSAGE_ENTRIES * BATCH_MESSAGES)
    batches = [codec.batch(pieces(part, MESSAGE_ENTRIES)) for part in parts]
    encoded = list(map(codec.encode, batches))
    if decoding:
        return each(lambda: map(codec.read, encoded), [[tuple(entry.values()) for entry in part] for part in parts])
    return each(lambda: map(codec.encode, batches), encoded)


# -- the paths --------------------------------------------------------------------------------------------------------
Sides = dict[str, Callable[[contextlib.ExitStack], Any]]

ENGINES: Sides = {OURS: NokvStore, "RocksDB": RocksStore}
MEMTABLES: Sides = ENGINES | {"SortedDict": SortedStore}
KEY_CODECS: Sides = {
    OURS: lambda _: (versioned_key, split_versioned_key),
    "bytes and struct": lambda _: (escape_key, unescape_key),
}
RAFT_CODECS: Sides = {OURS: lambda _: NokvMessages(), "protobuf": lambda _: ProtobufMessages()}

PATHS: dict[str, tuple[Callable[[Any, Pairs], Trial], Sides]] = {
    "memtable: insert and order": (insert_trial, MEMTABLES),
    "memtable: get": (get_trial, MEMTABLES),
    "memtable: seek": (seek_trial, MEMTABLES),
    "memtable: scan": (scan_trial, MEMTABLES),
    "WAL: put": (put_trial, ENGINES),
    "WAL: replay": (replay_trial, ENGINES),
    "SST: build": (lambda store, pairs: store.table_trial(pairs), ENGINES | {"SstFileWriter": RocksFileWriter}),
    "SST: scan": (table_scan_trial, ENGINES),
    "MVCC key: encode": (functools.partial(key_trial, decoding=False), KEY_CODECS),
    "MVCC key: decode": (functools.partial(key_trial, decoding=True), KEY_CODECS),
    "Raft entries: encode": (functools.partial(raft_trial, decoding=False), RAFT_CODECS),
    "Raft entries: decode": (functools.partial(raft_trial, decoding=True), RAFT_CODECS),
}
