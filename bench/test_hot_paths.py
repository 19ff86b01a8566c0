"""Benchmarks of the five compiled hot paths, each beside a plain Python model. `python -m bench.hot_paths` runs them.

The models are those of the tests. Where the tests model only one direction of a format, the other is written here. Both
sides use the compiled checksum, take and return Python objects, and must give the same result.
"""

from __future__ import annotations

import contextlib
import io
import os
import random
import struct
import time
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Any

import pytest

from nokv._ext.base.batch import WriteBatch
from nokv._ext.base.crc32c import crc32c
from nokv._ext.cluster.mvcc import split_versioned_key, versioned_key
from nokv._ext.db.db import Core
from nokv._ext.memtable.memtable import MemTable
from nokv._ext.read.version import Version
from nokv._ext.read.view import View
from nokv._ext.sst.tablebuilder import TableBuilder
from nokv._ext.wal.segment import TYPE_BATCH, SegmentReader, SegmentWriter
from nokv.env.files import OsFiles
from nokv.multiraft.wire import GroupMessage, decode_messages, encode_messages
from nokv.raft.types import Entry, EntryKind, Message, MessageType
from tests.fuzz import references
from tests.fuzz.engine_parsers import framed, sealed_block
from tests.unit.engine.test_table import forward, internal, opened, read_payload
from tests.unit.multiraft.test_wire import blob, model_messages, varint
from tests.unit.mvcc.test_mvcc import slow_encode

pytest.importorskip("pytest_benchmark")

SIZES = (1000, 50_000)
ROUNDS_MIN = 5
ENTRIES_TIMED = 50_000  # a small size gets as many rounds as it takes to reach this number
PUT = 1
SEGMENT = 7
BLOCK_ENTRIES = 32  # about the 4 KiB of a block of the compiled builder
RESTART_INTERVAL = 16
MESSAGE_ENTRIES = 16
BATCH_MESSAGES = 8
ALL_BITS = (1 << 64) - 1

pytestmark = [
    pytest.mark.benchmark(timer=time.process_time, disable_gc=True),
    pytest.mark.parametrize("compiled", [True, False], ids=["compiled", "model"]),
    pytest.mark.parametrize("size", SIZES),
]

Record = tuple[bytes, int, int, bytes]  # family and key, sequence, kind, value
Measure = Callable[..., Any]


@cache
def records(size: int) -> list[Record]:
    """Return puts of distinct keys of 16 bytes in random order, with values of 100 bytes."""
    rng = random.Random(size)
    numbers = rng.sample(range(10**11), size)
    return [(b"\0user:%011d" % number, at, PUT, rng.randbytes(100)) for at, number in enumerate(numbers, 1)]


@pytest.fixture
def measure(benchmark: Any, size: int, compiled: bool) -> Measure:
    """Return a function that times `work` and returns its result. `fresh` makes its argument for each round."""

    def run(row: str, work: Callable[..., Any], fresh: Callable[[], Any] | None = None) -> Any:
        benchmark.group = f"{row}, {size:,} entries"
        benchmark.extra_info.update(path=row, entries=size, compiled=compiled)
        setup = None if fresh is None else lambda: ((fresh(),), {})
        return benchmark.pedantic(work, setup=setup, rounds=max(ROUNDS_MIN, ENTRIES_TIMED // size))

    return run


# -- the memtable -----------------------------------------------------------------------------------------------------
class ModelMemTable:
    """A dict of version lists, as in tests/unit/engine/test_memtable.py."""

    def __init__(self) -> None:
        self._versions: dict[bytes, list[tuple[int, int, bytes]]] = {}

    def insert(self, sequence: int, kind: int, key: bytes, value: bytes) -> None:
        self._versions.setdefault(key, []).insert(0, (sequence, kind, value))

    def find(self, key: bytes, sequence: int) -> tuple[int, bytes] | None:
        for at, kind, value in self._versions.get(key, ()):
            if at <= sequence:
                return kind, value
        return None

    def walk(self) -> list[Record]:
        return [(key, *version) for key in sorted(self._versions) for version in self._versions[key]]


def filled(given: list[Record], *, compiled: bool) -> MemTable | ModelMemTable:
    table = MemTable() if compiled else ModelMemTable()
    for key, sequence, kind, value in given:
        table.insert(sequence, kind, key, value)
    return table


def test_memtable_insert(measure: Measure, size: int, compiled: bool) -> None:
    given = records(size)
    assert measure("memtable: insert", lambda: filled(given, compiled=compiled)).walk() == sorted(given)


def test_memtable_look_up(measure: Measure, size: int, compiled: bool) -> None:
    table = filled(records(size), compiled=compiled)
    wanted = random.Random(1).sample(records(size), size)
    found = measure("memtable: look up", lambda: [table.find(key, size) for key, _, _, _ in wanted])
    assert found == [(kind, value) for _, _, kind, value in wanted]


def test_memtable_iterate(measure: Measure, size: int, compiled: bool) -> None:
    """Each round gets a new memtable, because the first iteration links the keys into the skiplist."""
    given = records(size)
    found = measure("memtable: order and iterate", lambda table: table.walk(), lambda: filled(given, compiled=compiled))
    assert found == sorted(given)


# -- the write-ahead log ----------------------------------------------------------------------------------------------
def model_log(given: list[Record]) -> bytearray:
    log = bytearray()
    for key, sequence, kind, value in given:
        payload = struct.pack("<QIB", sequence, 1, kind) + blob(key) + blob(value)
        check = references.header_crc(SEGMENT, len(log), len(payload), TYPE_BATCH, bytes(3))
        log += references.RECORD.pack(crc32c(payload, check), len(payload), TYPE_BATCH, bytes(3), check)
        log += payload + bytes(-len(payload) % 16)
    return log


def model_replay(log: bytes) -> ModelMemTable:
    table = ModelMemTable()
    offset = 0
    while offset < len(log):
        state, _, payload = references.record_at(log, SEGMENT, offset)
        assert state == "record"
        first, operations = references.batch(payload)
        for sequence, (kind, family, key, value) in enumerate(operations, first):
            table.insert(sequence, kind, bytes([family]) + key, value or b"")
        offset = references.align(offset + references.RECORD.size + len(payload))
    return table


def compiled_replay(log: bytes) -> MemTable:
    table = MemTable()
    core = Core.__new__(Core)
    core._publish(View(table, (), Version([])), 0)
    core._replay_segment(SegmentReader(log, SEGMENT), len(log), 0, "wal")
    return table


def test_wal_encode(measure: Measure, size: int, compiled: bool, tmp_path: Path) -> None:
    """Write one record for each put, without a sync."""
    given = records(size)
    path = tmp_path / "log"

    def append_all(writer: SegmentWriter) -> int:
        for key, sequence, _, value in given:
            batch = WriteBatch()
            batch.put(key[1:], value)
            writer.append(TYPE_BATCH, batch.payload(sequence))
        return writer.end

    if compiled:
        with contextlib.closing(OsFiles().open_log(str(path), 16 << 20)) as file:
            end = measure("WAL: encode", append_all, lambda: SegmentWriter(file, SEGMENT))
        assert path.read_bytes()[:end] == model_log(given)
    else:
        assert compiled_replay(bytes(measure("WAL: encode", lambda: model_log(given)))).walk() == sorted(given)


def test_wal_replay(measure: Measure, size: int, compiled: bool) -> None:
    log = bytes(model_log(records(size)))
    replay = compiled_replay if compiled else model_replay
    assert measure("WAL: replay into a memtable", lambda: replay(log)).walk() == sorted(records(size))


# -- the blocks of a table --------------------------------------------------------------------------------------------
def model_blocks(ordered: list[Record]) -> list[bytes]:
    """Return data blocks of format 2. The compiled builder also writes an index and a filter."""
    blocks = []
    for start in range(0, len(ordered), BLOCK_ENTRIES):
        block = bytearray()
        restarts = []
        previous = b""
        for at, (key, sequence, kind, value) in enumerate(ordered[start : start + BLOCK_ENTRIES]):
            if at % RESTART_INTERVAL == 0:
                restarts.append(len(block))
                previous = b""
            shared = len(os.path.commonprefix([previous, key]))  # noqa: RUF071 (these are keys, not paths)
            rest = internal(key, sequence, kind)[shared:]
            block += varint(shared) + varint(len(rest)) + varint(len(value)) + rest + value
            previous = key
        block += struct.pack(f"<{len(restarts) + 1}I", *restarts, len(restarts))
        blocks.append(sealed_block(bytes(block)))
    return blocks


def block_payload(block: bytes) -> bytes:
    _, length, checksum = struct.unpack("<BII", block[-9:])
    assert crc32c(block[:-4]) == checksum
    return block[:length]


def compiled_table(ordered: list[Record], version: int) -> bytes:
    file = io.BytesIO()
    builder = TableBuilder(file, version=version)
    for key, sequence, kind, value in ordered:
        builder.add(key, value, sequence, kind)
    builder.finish()
    return file.getvalue()


@pytest.mark.parametrize("version", [2, 4])
def test_sst_build(measure: Measure, size: int, compiled: bool, version: int) -> None:
    row = f"SST blocks: build, format {version}"
    ordered = sorted(records(size))
    if compiled:
        tables = [measure(row, lambda: compiled_table(ordered, version))]
    else:
        tables = [framed(block_payload(block)) for block in measure(row, lambda: model_blocks(ordered))]
    assert [record for table in tables for record in forward(opened(table).cursor())] == ordered


@pytest.mark.parametrize("version", [2, 4])
def test_sst_scan(measure: Measure, size: int, compiled: bool, version: int) -> None:
    """Each round opens the table again, so that it finds no block in the cache."""
    row = f"SST blocks: scan, format {version}"
    ordered = sorted(records(size))
    if compiled:
        data = compiled_table(ordered, version)
        found = measure(row, lambda table: forward(table.cursor()), lambda: opened(data))
    else:
        blocks = model_blocks(ordered)
        found = measure(row, lambda: [record for block in blocks for record in read_payload(block_payload(block))])
    assert found == ordered


# -- MVCC keys --------------------------------------------------------------------------------------------------------
def versions(size: int) -> list[tuple[bytes, int]]:
    return [(key[1:], (1 << 58) + sequence) for key, sequence, _, _ in records(size)]


def model_versioned_key(key: bytes, ts: int) -> bytes:
    return slow_encode(key) + (ts ^ ALL_BITS).to_bytes(8, "big")


def model_split_key(encoded: bytes) -> tuple[bytes, int]:
    return references.memcomparable(encoded[:-8]), int.from_bytes(encoded[-8:], "big") ^ ALL_BITS


def test_mvcc_key_encode(measure: Measure, size: int, compiled: bool) -> None:
    given = versions(size)
    encode, other = (versioned_key, model_versioned_key) if compiled else (model_versioned_key, versioned_key)
    found = measure("MVCC key: encode", lambda: [encode(key, ts) for key, ts in given])
    assert found == [other(key, ts) for key, ts in given]


def test_mvcc_key_decode(measure: Measure, size: int, compiled: bool) -> None:
    encoded = [versioned_key(key, ts) for key, ts in versions(size)]
    decode = split_versioned_key if compiled else model_split_key
    assert measure("MVCC key: decode", lambda: [decode(key) for key in encoded]) == versions(size)


# -- batches of Raft entries ------------------------------------------------------------------------------------------
def raft_batches(size: int) -> list[list[GroupMessage]]:
    entries = [Entry(3, index, EntryKind.NORMAL, value) for _, index, _, value in records(size)]
    messages = []
    for at in range(0, size, MESSAGE_ENTRIES):
        part = entries[at : at + MESSAGE_ENTRIES]
        messages.append((1, Message(MessageType.APP, to=2, sender=1, term=3, log_term=3, index=at, entries=part)))
    return [messages[at : at + BATCH_MESSAGES] for at in range(0, len(messages), BATCH_MESSAGES)]


def model_decode_appends(data: bytes) -> list[GroupMessage]:
    """Read a batch whose messages have entries, and no other optional field."""
    assert struct.unpack_from("<II", data) == (1, crc32c(data[8:]))
    pieces = references.Pieces(data[8:])
    messages = []
    for _ in range(pieces.fixed(4)):
        kind, _flags = pieces.take(2)
        group_id, to, sender, term, log_term, index, commit = (pieces.varint() for _ in range(7))
        entries = [
            Entry(pieces.varint(), pieces.varint(), EntryKind(pieces.fixed(1)), pieces.counted())
            for _ in range(pieces.varint())
        ]
        messages.append((group_id, Message(MessageType(kind), to, sender, term, log_term, index, entries, commit)))
    return messages


def test_raft_batch_encode(measure: Measure, size: int, compiled: bool) -> None:
    batches = raft_batches(size)
    encode, other = (encode_messages, model_messages) if compiled else (model_messages, encode_messages)
    assert measure("Raft entry batch: encode", lambda: list(map(encode, batches))) == list(map(other, batches))


def test_raft_batch_decode(measure: Measure, size: int, compiled: bool) -> None:
    batches = raft_batches(size)
    encoded = list(map(encode_messages, batches))
    decode = decode_messages if compiled else model_decode_appends
    assert measure("Raft entry batch: decode", lambda: list(map(decode, encoded))) == batches
