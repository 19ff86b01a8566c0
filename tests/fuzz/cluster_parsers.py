"""Fuzz targets for commands, versions, the Raft log, snapshots and local metadata. See also engine_parsers.py."""

import json
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

from nokv._ext.base.batch import WriteBatch, decode_batch
from nokv._ext.base.crc32c import crc32c
from nokv._ext.cluster import command, mvcc, protowire, transaction
from nokv._ext.cluster.checks import QUESTION, answer_check
from nokv._ext.cluster.raftcodec import OP_CHECKPOINT, OP_COMPACTED, OP_RESET
from nokv.cluster.control import RangeHistory, RangeSafePoints
from nokv.cluster.multiraft.liveness import BUCKETS, StoreHeartbeat, decode_heartbeat, encode_heartbeat
from nokv.cluster.multiraft.renewals import RENEWAL, answer_renewal
from nokv.cluster.multiraft.wire import CODEC, decode_messages, encode_messages
from nokv.cluster.mvcc.changes import decode_page, encode_page
from nokv.cluster.mvcc.locks import Lock, decode_lock, decode_pending, encode_lock, encode_outcome, encode_pending
from nokv.cluster.mvcc.requests import (
    Add,
    CheckLocks,
    CommitAtOnce,
    Fence,
    Resolve,
    StepGroup,
    StepKind,
    decode_answer,
    decode_step,
    encode_answer,
    encode_step,
)
from nokv.cluster.mvcc.steps import Answer, Outcome
from nokv.cluster.raft.confchange import (
    ConfChangeKind,
    ConfChangeV2,
    SingleChange,
    decode_conf_change,
    encode_conf_change,
)
from nokv.cluster.raft.types import (
    ConfState,
    Entry,
    EntryKind,
    HardState,
    Message,
    MessageType,
    RaftSnapshot,
    SnapshotMetadata,
)
from nokv.cluster.raftstore.data.outdated import OutdatedRange, decode_outdated, encode_outdated
from nokv.cluster.raftstore.data.snapshot import SnapshotFile, SnapshotManifest, decode_manifest, encode_manifest
from nokv.cluster.raftstore.meta import localmeta
from nokv.cluster.raftstore.meta.collected import decode_collected, decode_kept, encode_collected, encode_kept
from nokv.cluster.raftstore.plans.membership import decode_change, encode_change, plan_promotion, plan_swap
from nokv.cluster.raftstore.plans.merge import (
    MergeEntry,
    MergeStep,
    RegionMerge,
    decode_merge_entry,
    encode_merge_entry,
)
from nokv.cluster.raftstore.plans.split import RegionSplit, decode_split, encode_split, is_admin
from nokv.cluster.raftstore.replica.parts import PartJoiner
from nokv.cluster.raftstore.topology.snapshots import Staging
from nokv.errors import Corruption, KeyLocked, NoKVError, UsageError
from nokv.rpc.region import Boundary, Peer, PeerRole, Region, RegionEpoch
from tests.fuzz import (
    backup_lists,
    claim_parsers,
    etcd_files,
    etcd_store,
    family_parsers,
    http2_parsers,
    redis_parsers,
    references,
    summary_parsers,
)
from tests.fuzz.imported_rows import imported_csv, imported_json
from tests.fuzz.rdb_parser import rdb
from tests.fuzz.records import declarations, record_fields
from tests.fuzz.references import Pieces, Refused
from tests.fuzz.sites import site_members, sites
from tests.fuzz.target import Target, put32, seal_tail
from tests.fuzz.typed_keys import typed_keys
from tests.support.fakes.files import CrashFiles
from tests.support.steps import packed_step

# -- commands and versions --------------------------------------------------------------------------------------------
WRITES = [(b"a", b"1"), (b"b", None), (b"", b"x" * 200), (b"c" * 30, b"")]


MERGE = RegionMerge(7, RegionEpoch(5, 2), 302, RegionEpoch(4, 3))


def commands() -> list[bytes]:
    lock = KeyLocked("locked", lock=(b"k", b"record"))
    groups = [command.pack_writes(WRITES[:n]) for n in range(5)]
    return [
        *groups,
        command.pack_gets([b"a", b"", b"c" * 200]),
        command.pack_scan(b"a", b"q", 7, reverse=True),
        command.pack_reads([b"k", (b"a", b"", 0, 3)]),
        command.pack_results([None, b"value", 7, (command.PackedPairs([(b"k", b"v"), (b"l", b"")]), True), lock]),
        command.pack_results([(command.PackedPairs([(b"k", b""), (b"l", b"")], keys_only=True), False)]),
        command.pack_batch(9, 100, [(5, groups[4]), (6, groups[1])]),
        command.pack_batch(1, 0, []),
        *command.pack_parts(9, 100, 5, groups[4], 100),
        *(
            encode_split(RegionSplit(7, RegionEpoch(5, 2), b"middle", 302, ((1, 303), (2, 304)), one), 9)
            for one in Boundary
        ),
        *(encode_merge_entry(MergeEntry(step, MERGE, 70, 6), 9) for step in MergeStep),
    ]


def seal_command(data: bytearray) -> None:
    """Correct the checksums of a command, including that of each group in a batch."""
    if data[:2] == b"\x01\x10":
        pieces = Pieces(bytes(data[:-4]))
        try:
            pieces.take(18)
            for _ in range(pieces.varint()):
                pieces.take(8)
                size = pieces.varint()
                start = pieces.at
                group = bytearray(pieces.take(size))
                seal_tail(group)
                data[start : start + size] = group
        except Refused:
            pass
    seal_tail(data)


def parse_command(data: memoryview) -> dict[str, Any]:
    whole = bytes(data)
    found: dict[str, Any] = {}
    for name, parse in {
        "writes": command.unpack_writes,
        "reads": lambda d: command.unpack_reads(d, b"", b""),
        "results": command.unpack_results,
        "batch": command.unpack_batch,
    }.items():
        try:
            found[name] = parse(whole)
        except NoKVError:
            pass
    with suppress(Corruption):
        page = decode_page(whole)
        assert decode_page(encode_page(page))._replace(lock=None) == page._replace(lock=None)
    if (part := command.unpack_part(whole)) is not None:
        found["part"] = part
        assert command.is_part(whole) and command.batch_proposal_id(whole) == part[0]
    split = decode_split(7, whole)
    if split is not None:
        assert is_admin(whole) and encode_split(split, command.batch_proposal_id(whole)) == whole
        epoch = split.epoch
        fields = (epoch.conf_version, epoch.version, split.child_id, list(split.peers), split.key)
        found["split"] = (command.batch_proposal_id(whole), *fields)
    merge = decode_merge_entry(whole)
    if merge is not None:
        assert is_admin(whole) and encode_merge_entry(merge, command.batch_proposal_id(whole)) == whole
        target, source = merge.merge.target_epoch, merge.merge.source_epoch
        numbers = [merge.merge.target_id, target.conf_version, target.version]
        numbers += [merge.merge.source_id, source.conf_version, source.version, merge.index, merge.term]
        found["merge"] = (command.batch_proposal_id(whole), merge.step, numbers)
    joiner = PartJoiner()
    joined = joiner.take(whole)
    assert (joined == b"") == (part is None or part[1] != 0 or part[2:] == (1, b""))
    if "writes" in found:
        assert command.check_writes(whole, b"", b"") == len(found["writes"])
        assert command.unpack_writes(command.pack_writes(found["writes"])) == found["writes"]
    if "batch" in found:
        assert command.batch_proposal_id(whole) == found["batch"][0]
    batch = WriteBatch()
    outcome = mvcc.apply_batch(whole, batch, 2, 3)
    if outcome is None:
        assert len(batch) == 0
    else:
        assert "batch" in found and outcome[0] == found["batch"][0]
        decode_batch(batch.payload(1))
    return {name: found[name] for name in ("writes", "batch", "part", "split", "merge") if name in found}


def reference_command(data: bytes) -> dict[str, Any]:
    found: dict[str, Any] = {}
    parsers = {
        "writes": references.writes,
        "batch": references.command_batch,
        "part": references.command_part,
        "split": references.region_split,
        "merge": references.merge_entry,
    }
    for name, parse in parsers.items():
        try:
            found[name] = parse(data)
        except Refused:
            pass
    return found


def steps() -> list[bytes]:
    step = packed_step(StepKind.PREWRITE, 1 << 40, WRITES, b"primary", 5, 6, 3000, True, {b"a": 77})
    answers = [Answer(Outcome.LOCKED, 7, b"k", b"lock"), Answer(Outcome.DONE), Answer(Outcome.CONFLICT, version=9)]
    return [
        step,
        encode_step(Resolve(9, [], commit_ts=0)),
        encode_step(CommitAtOnce(9, WRITES, checks={b"a": b""}, declared_ts=8)),
        encode_step(CommitAtOnce(9, WRITES, checks={b"a": bytes(40)}, declared_ts=8)),  # a digest with an expiry
        encode_step(Add(9, [(b"a", b">7 2")], declared_ts=8)),
        encode_step(Fence(9, [(b"a", b"b")])),
        encode_step(CheckLocks(9, [(b"a", b"b")])),
        parallel := packed_step(StepKind.PREWRITE, 9, WRITES, checks={b"a": b"digest"}, secondaries=[b"z", b""]),
        packed_step(StepKind.GROUP, 1, [(b"a", parallel), (b"a", step)]),
        encode_pending(9, [b"z", b""]),
        *map(encode_answer, answers),
        transaction.pack_records(9, 100, [(1, b"k", b"v"), (2, b"", None), (3, b"x" * 40, b"")]),
        transaction.pack_records(9, 100, [(4, transaction.COUNTS_VERSIONS, b""), (2, b"k", b"v")]),
        encode_lock(Lock(9, b"primary", 3000, 10, 1, b"value")),
        encode_lock(Lock(9, b"", 3000, 10, 1, None)),
        encode_lock(Lock(9, b"primary", 3000, 10, 1, b"value", 77)),
        encode_outcome(9, 10),
    ]


def parse_step(data: memoryview) -> None:
    """An accepted step is unambiguous: encoding it again gives the same bytes, except for padded varints."""
    whole = bytes(data)
    for decode, encode in (
        (lambda d: decode_step(d, b"", b""), encode_step),
        (decode_answer, encode_answer),
        (decode_lock, encode_lock),
        (decode_pending, lambda keys: encode_pending(9, keys)),
    ):
        try:
            found: Any = decode(whole)
        except UsageError, Corruption:
            continue
        assert decode(encode(found)) == found  # type: ignore[operator]
        if not isinstance(found, StepGroup):  # a group is encoded with the first keys of its members, whatever it had
            assert len(encode(found)) <= len(whole)  # type: ignore[operator]
    batch, locked = WriteBatch(), set[bytes]()
    records = transaction.apply_records(whole, batch, 1, 2, 3, locked)
    assert transaction.holds_records(whole) or records is None
    assert len(batch) == (0 if records is None else records[1])
    if len(batch):
        decode_batch(batch.payload(1))


def keys() -> list[bytes]:
    made = [b"", b"a", b"12345678", b"123456789", bytes(8), b"\xff" * 17]
    versioned = [mvcc.versioned_key(key, ts) for key in made for ts in (0, 77, (1 << 64) - 1)]
    return [*map(mvcc.encode_key, made), *versioned]


def parse_key(data: memoryview) -> tuple[Any, Any]:
    whole = bytes(data)
    found: list[Any] = []
    for parse in (mvcc.decode_key, mvcc.split_versioned_key):
        try:
            found.append(parse(whole))
        except Corruption:
            found.append(None)
    if found[0] is not None:
        assert mvcc.encode_key(found[0]) == whole
    if found[1] is not None:
        assert mvcc.versioned_key(*found[1]) == whole
    return found[0], found[1]


def reference_key(data: bytes) -> tuple[Any, Any]:
    found: list[Any] = []
    for part, ts in ((data, None), (data[:-8], ~int.from_bytes(data[-8:], "big") & (1 << 64) - 1)):
        try:
            key = references.memcomparable(part) if ts is None or len(data) >= 17 else None
        except Refused:
            key = None
        found.append(key if ts is None or key is None else (key, ts))
    return found[0], found[1]


NOW_MS = 1000  # the reader's clock


def versions() -> list[bytes]:
    """Return inputs of length-prefixed write records, which are the versions of one key from newest to oldest."""
    kinds = [
        mvcc.encode_write(1, 5, b"short"),
        mvcc.encode_write(2, 4),
        mvcc.encode_write(3, 3),
        mvcc.encode_write(1, 2),
        mvcc.encode_write(1, 5, b"session", expires_ms=NOW_MS),
        mvcc.encode_write(1, 5, b"counted", expires_ms=NOW_MS + 1, version=7),
    ]
    kinds.append(b"\x11" + bytes(8) + b"\x07" + b"more of a lock")
    return [bytes([len(k)]) + k for k in kinds] + [b"".join(bytes([len(k)]) + k for k in kinds[2:4] + kinds[:1])]


def records_of(data: bytes) -> list[bytes]:
    found = []
    while data:
        found.append(data[1 : 1 + data[0]])
        data = data[1 + data[0] :]
    return found


def parse_versions(data: memoryview) -> tuple[Any, ...]:
    records = records_of(bytes(data))
    decoded: list[Any] = []
    for record in records:
        try:
            decoded.append((*mvcc.decode_write(record), *mvcc.write_extras(record)))
        except Corruption:
            decoded.append(None)
        try:
            mvcc.lock_start_ts(record)
        except Corruption:
            pass
    pairs = [(mvcc.versioned_key(b"k", (1 << 20) - n), record) for n, record in enumerate(records)]
    long = {mvcc.versioned_key(b"k", 2): b"long"}
    try:
        answer: Any = mvcc.resolve(b"k", pairs, long.get, mvcc.Lifetimes(NOW_MS))
    except Corruption:
        answer = None
    for reverse in (False, True):
        try:
            mvcc.scan_visible(
                rows := command.PackedPairs(),
                iter(pairs[::-1] if reverse else pairs),
                iter(()),
                long.get,
                1 << 20,
                mvcc.Lifetimes(NOW_MS),
                reverse=reverse,
            )
        except Corruption:
            continue
        if answer is not None:
            assert rows.unpacked() == ([(b"k", answer[1])] if answer[1] is not None else [])
    return (decoded, answer)


def reference_versions(data: bytes) -> tuple[Any, ...]:
    decoded: list[Any] = []
    for record in records_of(data):
        try:
            decoded.append(references.write_record(record))
        except Refused:
            decoded.append(None)
    answer: Any = (False, None)
    for one in decoded:
        if one is None:
            answer = None
        elif one[0] == 2 or (one[0] == 1 and 0 < one[3] <= NOW_MS):
            answer = (True, None)
        elif one[0] == 1:
            answer = (True, one[2]) if one[2] is not None else (True, b"long") if one[1] == 2 else None
        else:
            continue
        break
    return (decoded, answer)


# -- raft -------------------------------------------------------------------------------------------------------------
METADATA = SnapshotMetadata(9, 3, ConfState((1, 2), (3,), (), (4,), True))
LOG = [
    Entry(5, 301, EntryKind.NORMAL, b"abc"),
    Entry(5, 302, EntryKind.CONF_CHANGE, b""),
    Entry(6, 303, data=b"x" * 200),
]


def messages() -> list[bytes]:
    full = Message(MessageType.APP, 2, 1, 5, 4, 300, LOG, 299, 1, RaftSnapshot(METADATA, b"data"), True, 17, b"ctx")
    beat = Message(MessageType.HEARTBEAT, 2, 1, 5)
    return [encode_messages(batch) for batch in ([], [(8, beat)], [(7, full), (8, beat)], [(1 << 60, full)] * 3)]


def seal_messages(data: bytearray) -> None:
    if len(data) >= 8:
        put32(data, 4, crc32c(data[8:]))


def nothing_follows(parse: Callable[[Any], object], longer: bytes | bytearray) -> None:
    try:
        parse(longer)
    except Corruption:
        return
    raise AssertionError("a byte behind the end is not noticed")


def parse_messages(data: memoryview) -> None:
    batch = decode_messages(data)
    assert decode_messages(encode_messages(batch)) == batch
    longer = bytearray(data) + b"\0"
    seal_messages(longer)
    nothing_follows(decode_messages, longer)


def raft_records() -> list[bytes]:
    """Return inputs that consist of a record's type byte followed by its payload."""
    made = [*CODEC.encode_entries(3, None, LOG[:1]), *CODEC.encode_entries(3, HardState(6, 1, 300), LOG)]
    made += CODEC.encode_entries(3, HardState(6, 1, 300), [])
    made += [
        CODEC.encode_mark(op, 3, METADATA, HardState(1, 2, 3)) for op in (OP_RESET, OP_COMPACTED, OP_CHECKPOINT)
    ] + [CODEC.encode_removed(3)]
    return [bytes([kind]) + payload for kind, payload in made]


def parse_raft_record(data: memoryview) -> None:
    if not len(data):
        return
    group_id, _, metadata, state, entries = CODEC.decode_record(data[0], data[1:])
    nothing_follows(lambda longer: CODEC.decode_record(data[0], longer), bytes(data[1:]) + b"\0")
    if metadata is None and entries:
        ((kind, payload),) = CODEC.encode_entries(group_id, state, entries)
        assert CODEC.decode_record(kind, payload)[3:] == (state, entries)


def raft_odds() -> list[bytes]:
    change = ConfChangeV2((SingleChange(ConfChangeKind.ADD_VOTER, 7),), context=b"why")
    return [
        encode_conf_change(change),
        encode_heartbeat(StoreHeartbeat(list(range(BUCKETS)), list(range(BUCKETS)))),
        QUESTION + bytes(range(56)),
        RENEWAL + bytes(range(48)),
    ]


def parse_raft_odds(data: memoryview) -> None:
    whole = bytes(data)
    for parse in (
        lambda: decode_conf_change(EntryKind.CONF_CHANGE, whole),
        lambda: decode_conf_change(EntryKind.CONF_CHANGE_V2, whole),
        lambda: decode_heartbeat(whole),
        lambda: answer_renewal(whole, {}),
        lambda: answer_check(whole, lambda group, member, term: group < term),
    ):
        try:
            parse()
        except Corruption:
            pass


def protobuf_messages() -> list[bytes]:
    group, reply = protowire.RegionCommands(b"commands", 7, 1, 2, 300), protowire.RegionReply(5, b"results", 1 << 60)
    group.request_id, group.read_ts, group.passing, group.key_regions = 5, 1 << 61, (1 << 60, 3), (7, 8)
    reply.error = b"\x08\x06"
    return [
        protowire.encode_request([group, group], (3, 4)),
        protowire.encode_response([reply, reply]),
        protowire.encode_raft_batch(1, 2, b"payload"),
    ]


def parse_protobuf_message(data: memoryview) -> None:
    for decode, encode in (
        (protowire.decode_request, lambda groups, dropped: protowire.encode_request(groups, tuple(dropped))),
        (lambda message: [protowire.decode_response(message)], protowire.encode_response),
        (protowire.decode_raft_batch, protowire.encode_raft_batch),
    ):
        try:
            encoded = encode(*decode(bytes(data)))
        except Corruption:
            continue
        assert encode(*decode(encoded)) == encoded


# -- region snapshots and local metadata ------------------------------------------------------------------------------
REGION = Region(1, b"a", b"m", RegionEpoch(3, 1), (Peer(101, 1), Peer(201, 2, PeerRole.LEARNER)))
CONTENT = {"000001.sst": b"data of the first", "000002.sst": b"", "x-3.sst": b"and of the third" * 20}
FILES = tuple(SnapshotFile(name, len(data), crc32c(data)) for name, data in CONTENT.items())
MANIFEST = SnapshotManifest(REGION, 77, 6, 1 << 50, ConfState((101,), (201,)), {"write": 3}, FILES)


def snapshot_manifests() -> list[bytes]:
    linked = replace(MANIFEST, files=(replace(FILES[0], linked=True), *FILES[1:]))
    ingested = replace(MANIFEST, files=(replace(FILES[0], linked=True, ingested=True), *FILES[1:]))
    kept = replace(MANIFEST, region=replace(REGION, boundary=Boundary.OPERATOR))
    return [encode_manifest(one) for one in (MANIFEST, linked, ingested, kept)]


def seal_json(data: bytearray) -> None:
    try:
        outer = json.loads(bytes(data))
        text = json.dumps(outer["manifest"], sort_keys=True, separators=(",", ":"))
    except ValueError, KeyError, TypeError:
        return
    outer["crc32c"] = crc32c(text.encode())
    data[:] = json.dumps(outer).encode()


def parse_snapshot_manifest(data: memoryview) -> None:
    found = decode_manifest(bytes(data))
    assert decode_manifest(encode_manifest(found)) == found
    for file in found.files:
        assert "/" not in file.name and "\0" not in file.name and file.name.endswith(".sst")


def streams() -> list[bytes]:
    """Return a stream of chunks, each with a file number, a size and the data."""
    whole = bytearray()
    for n, data in enumerate(CONTENT.values()):
        for at in range(0, len(data) or 1, 100):
            part = data[at : at + 100]
            whole += bytes([n, len(part)]) + part
    return [bytes(whole)]


NAMES = [*CONTENT, "../out.sst", "000009.sst"]


def parse_stream(data: memoryview) -> bool:
    files, ends = CrashFiles(), []
    files.makedirs("s")
    storage = SimpleNamespace(db=None, files=files, raftlog=SimpleNamespace(syncs=0))
    staging = Staging(MANIFEST, "s", storage, None, ends.append)  # type: ignore[arg-type]
    at = 0
    try:
        while at + 2 <= len(data):
            staging.write(NAMES[data[at] % len(NAMES)], bytes(data[at + 2 : at + 2 + data[at + 1]]))
            at += 2 + data[at + 1]
        staging.finish()
    except Corruption:
        assert not ends
        staging.abort()
        raise
    assert {name: files.read_file(f"s/{name}") for name in files.listdir("s")} == CONTENT
    return len(ends) == 1 and ends[0] is not None


def reference_stream(data: bytes) -> bool:
    found: dict[str, bytes] = {}
    last, at = "", 0
    while at + 2 <= len(data):
        name = NAMES[data[at] % len(NAMES)]
        if name != last and name in found:
            raise Refused
        found[name] = found.get(name, b"") + data[at + 2 : at + 2 + data[at + 1]]
        last = name
        at += 2 + data[at + 1]
    if found != CONTENT:
        raise Refused
    return True


def local_records() -> list[bytes]:
    change = plan_promotion(REGION, 201)
    swap = plan_swap(REGION, [REGION.peer(201).store_id], 201)
    applied = localmeta.ApplyState(1, 2, 3, True, ConfState((1, 2), (3,)))
    collected = encode_collected(1 << 60)
    event = localmeta.encode_event(change.event(change.apply_to(REGION)))
    return [
        localmeta.encode_region(REGION),
        localmeta.encode_applied(applied),
        encode_change(change),
        encode_change(swap),
        localmeta.encode_event(swap.event(swap.apply_to(REGION))),
        collected,
        encode_outdated(OutdatedRange(REGION, applied, 1 << 60, True)),
        encode_kept(RangeSafePoints(1 << 60, (RangeHistory(b"a", b"b", 5), RangeHistory(b"job:", b"", 7)))),
        event,
        localmeta.encode_promise(450_000_000),
    ]


def parse_local(data: memoryview) -> None:
    whole = bytes(data)
    for parse, encode in (
        (localmeta.decode_region, localmeta.encode_region),
        (localmeta.decode_applied, localmeta.encode_applied),
        (localmeta.decode_event, localmeta.encode_event),
        (localmeta.decode_promise, localmeta.encode_promise),
        (decode_change, encode_change),
        (decode_collected, encode_collected),
        (decode_kept, encode_kept),
        (decode_outdated, encode_outdated),
    ):
        try:
            found = parse(whole)
        except Corruption:
            continue
        assert parse(encode(found)) == found  # type: ignore[operator]


CLUSTER: dict[str, Callable[[], Target]] = {  # built lazily, because a process fuzzes only one
    "command": lambda: Target(commands(), parse_command, (3, 600, 19200), reference_command, seal_command),
    "transactions": lambda: Target(steps(), parse_step, (3, 600, 19200), None, seal_tail),
    "mvcc_key": lambda: Target(keys(), parse_key, (3, 750, 24000), reference_key),
    "mvcc_versions": lambda: Target(versions(), parse_versions, (3, 450, 14400), reference_versions),
    "raft_messages": lambda: Target(messages(), parse_messages, (3, 850, 27200), None, seal_messages),
    "raft_record": lambda: Target(raft_records(), parse_raft_record, (3, 1000, 32000)),
    "protobuf": lambda: Target(protobuf_messages(), parse_protobuf_message, (3, 600, 19200), None, None),
    "raft_odds": lambda: Target(raft_odds(), parse_raft_odds, (3, 600, 19200), None, None),
    "snapshot_manifest": lambda: Target(
        snapshot_manifests(), parse_snapshot_manifest, (3, 400, 12800), None, seal_json
    ),
    "snapshot_stream": lambda: Target(streams(), parse_stream, (2, 150, 4800), reference_stream),
    "etcd_proposal": etcd_store.proposals,
    "etcd_standing": etcd_store.standings,
    "etcd_txn": etcd_store.transactions,
    "resp": redis_parsers.requests,
    "redis_rdb": rdb,
    "redis_head": redis_parsers.heads,
    "redis_positions": redis_parsers.positions,
    "http2_calls": http2_parsers.calls,
    "http2_answers": http2_parsers.answers,
    "http2_headers": http2_parsers.header_blocks,
    "etcd_snapshot": etcd_files.snapshots,
    "etcd_json": etcd_files.json_requests,
    "summary_question": summary_parsers.questions,
    "summary_group": summary_parsers.groups,
    "summary_part": summary_parsers.parts,
    "claim": claim_parsers.messages,
    "claim_table": claim_parsers.tables,
    "family_catalog": family_parsers.catalogs,
    "range_record": family_parsers.range_records,
    "backup_list": backup_lists.lists,
    "history": backup_lists.identities,
    "ancestry": backup_lists.stretches,
    "backup_frame": backup_lists.frames,
    "backup_changes": backup_lists.changes,
    "backup_key": backup_lists.key_objects,
    "backup_encrypted": backup_lists.encrypted_files,
    "local_records": lambda: Target(local_records(), parse_local, (3, 600, 19200), None, seal_tail),
    "site": sites,
    "site_members": site_members,
    "typed_key": typed_keys,
    "declaration": declarations,
    "record_fields": record_fields,
    "imported_csv": imported_csv,
    "imported_json": imported_json,
}  # fmt: skip
