"""The fuzz targets for BACKUP.json, a directory's history, a run's frames, a follower's objects, and encryption."""

import json
import zlib
from itertools import pairwise

import zstandard

from nokv._ext.base.batch import WriteBatch, decode_batch
from nokv._ext.base.crc32c import crc32c
from nokv.backup import encryption
from nokv.backup.chain import Entry, decode_changes, encode_changes
from nokv.backup.frames import decode_frame, encode_frame
from nokv.backup.history import Histories, History, Tip
from nokv.backup.listing import Backup, BackupFile, Fork, Lineage, decode_backup, encode_backup
from nokv.engine.directory.ancestry import Stretch, clipped, decode_stretches, encode_stretch
from nokv.engine.directory.contents import HISTORY_MAGIC
from nokv.engine.directory.history import Branch, Identity, decode_identity, encode_identity
from nokv.env.whole import json_checksum
from tests.fuzz.target import Target, put32, seal_tail

ID = "20260301T143000000Z-abcd0123"
FILES = tuple(BackupFile(name, f"{ID}/{name}", 7, "0" * 64) for name in ("CURRENT", "000004.sst"))
RUN = tuple(BackupFile(name, f"{ID}/{name}", 7, "0" * 64, "etag/7") for name in ("run00.json", "run01.digests"))
STRETCHES = Stretch(11, 0, 2, 5), Stretch(12, 2, 3)
FORK = Fork("restore", "a", 6, 4, 8, 1, {"a": 5}, ["a"], True, 1, 2)
HISTORY = Lineage("b", 7, "host:/data", 3, 9, 1, 1, 0, (FORK,), 77, STRETCHES, 1, -3000)
BACKUPS = [
    Backup(ID, 1, "directory", FILES, name="host:/data", sequence=9, private=False, format=3),
    Backup(ID, 1, "cluster", FILES[:1], timestamp=5 << 18, digest="00ff", keys=3, name="c1", format=3),
    Backup(
        ID,
        1,
        "directory",
        RUN,
        name="host:/data",
        families={"plain": 0, "more": 16},
        live_bytes=5,
        row_bytes=9,
        history=HISTORY,
    ),
]


def parse(data):
    backup = decode_backup(bytes(data), "BACKUP.json")
    assert all(".." not in file.path.split("/") + file.name.split("/") for file in backup.files)
    histories = Histories([History([backup], Tip(backup.position, 0, 0))])
    assert histories.groups(trust_copies=False) == [[backup]] and histories.line(*histories.current())
    return backup.order, backup.data_ms, backup.new_bytes, backup.runs, backup.links


def seal(data):
    """Correct the checksum, so that the fields behind it are reached."""
    try:
        document = json.loads(data)
        document["crc32c"] = f"{json_checksum(document['backup']):08x}"
    except ValueError, KeyError, TypeError:
        return  # No checksum can be computed, and the parser has to refuse it as it is.
    data[:] = json.dumps(document).encode()


def lists():
    return Target([encode_backup(backup) for backup in BACKUPS], parse, (3, 200, 6400), None, seal)


def identities():
    def parse_identity(data):
        identity = decode_identity(bytes(data), "NOKV-HISTORY")
        assert decode_identity(encode_identity(identity), "NOKV-HISTORY") == identity

    def seal_identity(data):
        try:
            fields = json.loads(data[len(HISTORY_MAGIC) :])
            fields.pop("crc32c", None)
        except ValueError, AttributeError, TypeError:
            return  # No checksum can be computed, and the parser has to refuse it as it is.
        data[len(HISTORY_MAGIC) :] = json.dumps({**fields, "crc32c": json_checksum(fields)}).encode()

    branches = Branch("restore", 6, 4, 8, "a", {"a": 5}, "00ff"), Branch("rollback", 7, 9, 9, "", {})
    corpus = [encode_identity(Identity(7)), encode_identity(Identity(8, branches, "host:/data", 3, 9))]
    return Target(corpus, parse_identity, (2, 200, 6400), None, seal_identity)


def stretches():
    size = len(encode_stretch(STRETCHES[0]))

    def parse_stretches(data):
        records = decode_stretches(bytes(data))
        for number, record in enumerate(records):
            assert record is None or encode_stretch(record) == data[number * size : (number + 1) * size]
        kept = clipped([record for record in records if record is not None], 1 << 40)
        assert all(one.start < one.end <= later.start for one, later in pairwise(kept))

    def seal_stretches(data):
        for end in range(size, len(data) + 1, size):
            put32(data, end - 4, crc32c(data[end - size : end - 4]))

    corpus = [b"".join(map(encode_stretch, [*STRETCHES, Stretch(13, 3, 3, 0, True)]))]
    return Target(corpus, parse_stretches, (2, 200, 6400), None, seal_stretches)


def parse_frame(data):
    keys, items, end = decode_frame(bytes(data), 0, "run00.blocks")
    assert keys == sorted(keys) and len(keys) == len(items) and end <= len(data)
    return keys, items


def seal_frame(data):
    if len(data) >= 11:
        put32(data, 7, len(data) - 11)
        put32(data, 0, crc32c(data[4:]))


def stored_frame(keys, items):
    """Return a frame whose body is not compressed, so that a changed byte reaches the lengths and the keys."""
    frame = bytearray(encode_frame(keys, items))
    frame[11:] = zlib.compress(zlib.decompress(frame[11:]), 0)
    seal_frame(frame)
    return bytes(frame)


def seal_stored_frame(data):
    if len(data) >= 22 and data[13] == 1:  # one stored block of zlib, followed by its Adler-32
        data[-4:] = zlib.adler32(data[18:-4]).to_bytes(4)
    seal_frame(data)


def frames():
    keys, items = [b"\0a", b"\0b", b"\x10key"], [bytes(8), bytes(8) + b"\0c", b"12345678"]
    return Target(
        [encode_frame(keys, items), stored_frame(keys, items)], parse_frame, (3, 200, 6400), None, seal_stored_frame
    )


CHANGES_PATH = f"changes/{ID}/00000001"
BODY_AT = 39 + len(CHANGES_PATH)


def parse_changes(data):
    changes = decode_changes(bytes(data), CHANGES_PATH, "object")
    again = encode_changes(CHANGES_PATH, *changes)
    assert decode_changes(again, CHANGES_PATH, "object") == changes
    return [content if isinstance(content, dict) else decode_batch(content) for _, content in changes.entries]


def seal_changes(data):
    if len(data) >= 12:
        put32(data, 8, crc32c(data[12:]))


def changes():
    batch = WriteBatch()
    batch.put(b"key", b"value", 16, expires_at_ms=5)
    batch.delete_range(b"a", b"b")
    packed = encode_changes(
        CHANGES_PATH, 1, 3, [Entry(0, {"plain": 0, "more": 16}), Entry(9, batch.payload(2))], STRETCHES[:1]
    )
    # The same with a frame that is not compressed, so that a changed byte reaches the entries.
    body = zstandard.decompress(packed[BODY_AT:])
    frame = zstandard.FRAME_HEADER + bytes([0x20, len(body)]) + (len(body) << 3 | 1).to_bytes(3, "little") + body
    seal_changes(stored := bytearray(packed[:BODY_AT] + frame))
    assert parse_changes(stored) == parse_changes(packed)
    return Target([packed, bytes(stored)], parse_changes, (2, 200, 6400), None, seal_changes)


USER_KEY, KEY = bytes(range(32)), bytes(range(32, 64))


def key_objects():
    def parse_key(data):
        assert encryption.unwrap_key(USER_KEY, bytes(data), "KEY") in (KEY, None)

    return Target([encryption.wrap_key(USER_KEY, KEY)], parse_key, (1, 100, 3200), None, seal_tail)


def encrypted_files():
    texts = [b"", b"short", bytes(16 << 10), bytes(20_000)]

    def parse_file(data):
        pieces = [bytes(data[:60]), bytes(data[60:])]
        text = b"".join(encryption._decrypt(KEY, b"path", pieces, "file"))
        assert text in texts and encryption._plain_size(len(data)) == len(text)

    return Target([encryption._encrypt(KEY, b"path", text) for text in texts], parse_file, (1, 100, 3200))
