"""The objects of changes that follow a base: their names, their bytes, and the times that they can restore.

A *chain* belongs to one base and has one writer at a time, which stores its objects in order. The names alone say which
times the chain covers, so that a listing answers `backup list`. Each object repeats its name under its checksum. All
times are cluster timestamps (nokv/cluster/timestamps.py), also for a directory.
docs/internals/formats/backup_changes.md has the format.

A *base* is an ordinary backup. The writer is a *follower*, a process that reads the later changes of the same source.
"""

import contextlib
import enum
import json
import re
import struct
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from nokv._ext.base.crc32c import crc32c
from nokv.api.hidden import RECORDS_FAMILY
from nokv.backup.background import in_parallel
from nokv.backup.history import Tip, tip_of
from nokv.backup.listing import Backup
from nokv.backup.storage import CHANGES, UNFINISHED_SUFFIX, Archived, Storage
from nokv.cluster.timestamps import compose, physical_ms
from nokv.engine.directory.ancestry import Stretch, decode_stretches, encode_stretch
from nokv.errors import Corruption

HEARTBEAT_S = 720.0
"""An idle follower stores an empty object and checks its base this often, which makes ten requests an hour."""
SILENCE_S_MAX = 900.0
"""A follower that has stored nothing for this long has stalled or died."""
CHAINS_WATCHED = 3
"""This many of a history's newest chains are read to find the one that reaches furthest."""

VERSION = 2  # an object without stretches and declarations has version 1, which release 0.10.0 reads
BODY_BYTES_MAX = (2 << 30) + (64 << 20)  # the largest write batch, and what was collected before it
_MAGIC = b"NoKVCHG\0"
_PREFIX = struct.Struct("<8sI")  # magic, checksum of the rest
_HEADER = struct.Struct("<BQQQH")  # version, the positions before and after, size of the body, size of the path
_ENTRY = struct.Struct("<BQI")  # kind, timestamp, size
BATCH_HEADER = struct.Struct("<QI")  # the first sequence of a write batch, and the number of its operations
END = "END"  # an empty file that follows the last object of a chain, so that its loss can be noticed
RESUMED = "RESUMED"  # a follower's claim to go on with a chain
# The name of a claim, and of the END that its follower writes: the number of its first object, and random digits.
_RESUMED = re.compile(rf"({RESUMED}|{END})-([0-9]{{8}})-[0-9a-f]{{16}}", re.ASCII)
_FAMILIES, _BATCH, _STRETCHES = 1, 2, 3  # the kinds of entries
# The name of an object, as `Link.path` writes it: its number, `since`, `until`, and the ending of a last object.
_NAME = re.compile(r"([0-9]{8})-([0-9]{19})-([0-9]{19})(?:-([a-z]{1,20}))?", re.ASCII)


class Ending(enum.Enum):
    """The reason why a chain has ended. Its last object has the name in lower case, and users read the value."""

    CONTINUED = "the follower began a new base"
    STOPPED = "the follower was stopped"
    UNLOGGED = "some writes were not logged"
    INGESTED = "tables were ingested"
    MISSED = "the source discarded changes before the follower had read them"
    REPLACED = "the source was replaced, or lost writes"
    PROMOTED = "the directory was promoted"
    CLOCK = "the clock was set back"
    JUMPED = "the clock has jumped ahead"
    BEHIND = "the follower was too far behind to catch up"
    FAILED = "the source could not be read"


class Entry(NamedTuple):
    """A write batch, or the id of each family by its name from now on."""

    timestamp: int
    content: bytes | dict[str, int]


class Changes(NamedTuple):
    """The content of an object. A position is a directory's sequence or a cluster's timestamp."""

    before: int
    after: int
    entries: list[Entry]
    stretches: tuple[Stretch, ...] = ()  # the last ones of a directory, up to `after`


class Link(NamedTuple):
    """The name of an object. Together with the earlier objects, it restores the times from `since` to `until`.

    That range is empty if the times of the object's writes are unknown."""

    number: int
    since: int
    until: int
    ending: Ending | None = None
    size: int = 0

    def path(self, base_id: str) -> str:
        ending = "" if self.ending is None else f"-{self.ending.name.lower()}"
        return f"{CHANGES}/{base_id}/{self.number:08d}-{self.since:019d}-{self.until:019d}{ending}"


class Span(NamedTuple):
    """The times from `since` to `until` can be restored. `why` says what ends them."""

    since: int
    until: int
    why: str

    @property
    def since_ms(self) -> int:
        """The first Unix millisecond that --at accepts. --at reads a millisecond as its last timestamp."""
        return physical_ms(self.since)

    @property
    def until_ms(self) -> int:
        """The last Unix millisecond that the span covers to its end, but at least `since_ms`."""
        return max(physical_ms(self.until + 1) - 1, self.since_ms)

    def covers(self, timestamp: int) -> bool:
        return self.since <= timestamp <= max(self.until, end_of_ms(self.until_ms))


def why_blurred(*, is_cluster: bool) -> str:
    """Return the reason for a gap within a chain."""
    if is_cluster:
        return "the cluster took writes while no coordinator answered, so their times are unknown"
    return "the follower was too far behind or not running, so the times of the writes are unknown"


def end_of_ms(ms: int) -> int:
    """Return the last timestamp of this Unix millisecond."""
    return compose(ms + 1) - 1


@dataclass(slots=True)
class Chain:
    """A base and the names of its objects, in order."""

    base: Backup
    links: list[Link]
    has_end: bool = False  # its last writer has stored END
    claims: dict[str, int] = field(default_factory=dict)  # the names of the claims, with their first objects' numbers

    @property
    def since(self) -> int:
        """The time of the base. Only a cluster's backup has a timestamp of its own."""
        return self.base.timestamp or end_of_ms(self.base.created_ms)

    @property
    def until(self) -> int:
        """The last time that the chain covers. The last object may take back what earlier ones have claimed."""
        return self.links[-1].until if self.links else self.since

    @property
    def ending(self) -> Ending | None:
        return self.links[-1].ending if self.links else None

    @property
    def first_missing(self) -> int | None:
        """The number of the first object that is known to be missing. Object 1 is stored before the base commits."""
        has_no_last = self.ending is None or len(self.links) < max(self.claims.values(), default=0)
        is_cut_off = not self.links or (self.has_end and has_no_last)
        holes = (number for number, link in enumerate(self.links, 1) if link.number != number)
        return next(holes, len(self.links) + 1 if is_cut_off else None)

    def spans(self) -> list[Span]:
        """Return the times that the chain was written to cover, even if an object is missing now."""
        spans = [Span(self.since, self.since, "")]
        blurred = why_blurred(is_cluster=self.base.source == "cluster")
        previous = Link(0, self.since, self.since)
        for link in self.links:
            last = spans[-1]
            # A missing object is no gap in time, so the next one counts from where the previous one has ended.
            since = link.since if link.number == previous.number + 1 else max(previous.since, previous.until)
            # An object extends the last span, or begins a new one after a gap. One with an empty range may do neither.
            if since <= last.until:
                spans[-1] = Span(last.since, max(link.until, last.until), "")
            elif since <= link.until:
                spans[-1] = last._replace(why=blurred)
                spans.append(Span(since, link.until, ""))
            previous = link

        # The last object may have taken times back, so the spans are cut off at its end.
        *earlier, last = (span for span in spans if span.since <= max(self.until, self.since))
        why = "the follower has stored nothing later" if self.ending is None else self.ending.value
        if last.until < self.until:  # The chain ends within a gap.
            why = blurred if self.ending is None else f"{blurred}, and then {why}"
        return [*earlier, Span(last.since, max(min(last.until, self.until), last.since), why)]


def read_chain(storage: Storage, base: Backup) -> Chain:
    """List the objects that follow a base."""
    chain = _list_chain(storage, base)
    if chain.first_missing is None:
        return chain
    # A listing is not atomic, and may show an object without the one before. The second one has those that the first
    # should have shown, and may in turn have holes after them.
    again = _list_chain(storage, base)
    if chain.has_end or not chain.links:
        return again
    return replace(chain, links=[link for link in again.links if link.number <= chain.links[-1].number])


def _list_chain(storage: Storage, base: Backup) -> Chain:
    chain, ended_writers = Chain(base, []), set()  # Each writer is known by the number of its first object.
    for stored in storage.list(f"{CHANGES}/{base.id}"):
        _, _, name = stored.path.rpartition("/")
        if name == END:
            ended_writers.add(1)
        if match := _RESUMED.fullmatch(name):
            if match[1] == END:
                ended_writers.add(int(match[2]))
            else:
                chain.claims[name] = int(match[2])
        if match := _NAME.fullmatch(name):
            number, since, until, reason = match.groups()
            # A later release may know further reasons.
            ending = None if reason is None else Ending.__members__.get(reason.upper(), Ending.FAILED)
            chain.links.append(Link(int(number), int(since), int(until), ending, stored.size))
    chain.has_end = max(chain.claims.values(), default=1) in ended_writers
    chain.links.sort(key=lambda link: link.number)
    return chain


def download_changes(storage: Storage, base: Backup, link: Link) -> bytes:
    try:
        return b"".join(storage.read(link.path(base.id)))
    except FileNotFoundError:
        raise Corruption("an object of changes is missing", path=f"{storage.name}/{link.path(base.id)}") from None


def last_changes(storage: Storage, chain: Chain) -> Changes:
    path = chain.links[-1].path(chain.base.id)
    return decode_changes(download_changes(storage, chain.base, chain.links[-1]), path, f"{storage.name}/{path}")


def newest_chain(storage: Storage, newest: Backup, chains: Sequence[Chain]) -> Chain:
    """Return the chain with the newest state of one history, whose newest backup is `newest`.

    That may be the chain of an older base, if `create` or a second follower has run."""

    def reach(chain: Chain) -> tuple[int, int]:
        # After a power cut, other writes may have led to the same position. The era rises if the clock went back too.
        base = chain.base
        position = last_changes(storage, chain).after if chain.links else base.timestamp or base.sequence
        return position, base.history.era if base.history else 0

    best = next((chain for chain in chains if chain.base.id == newest.id), Chain(newest, []))
    for age, chain in enumerate(reversed(chains)):
        # A later time alone proves nothing, because the clock may have been set back since.
        may_be_newer = chain.until > best.until and chain.ending is not Ending.CLOCK
        is_newer = may_be_newer and reach(chain) >= reach(best)
        # The chain of a copy, whose clock may be behind, can have further writes at earlier times.
        if is_newer or (age < CHAINS_WATCHED and _is_recorded_ahead(storage, chain, best)):
            best = chain
    return best


def _is_recorded_ahead(storage: Storage, chain: Chain, other: Chain) -> bool:
    """Return True if the stretches of a directory's chain show that it has gone beyond another one."""
    if chain is other or chain.ending is Ending.CONTINUED or chain.base.source != "directory" or not chain.links:
        return False
    with contextlib.suppress(Corruption, Archived):  # A restore that needs the object reports that.
        position = last_changes(storage, other).after if other.links else other.base.position
        last = last_changes(storage, chain)
        return bool(last.stretches) and last.after > position
    return False


def read_tip(storage: Storage, newest: Backup, chains: Sequence[Chain]) -> Tip:
    """Return the newest state of a history, given its newest backup and the chains that may reach further."""
    is_open = bool(chains) and chains[-1].ending is None
    try:
        chain = newest_chain(storage, newest, chains)
        tip = tip_of(chain.base)._replace(seen_ms=physical_ms(chain.until), is_open=is_open)
        if not chain.links:
            return tip._replace(is_damaged=chain in chains)
        changes = last_changes(storage, chain)
    except Corruption, Archived:
        return tip_of(newest)._replace(is_damaged=True, is_open=is_open)

    # The first entry has the time of the chain's last write. Release 0.9.0 has left it out.
    written = changes.entries[0].timestamp if chain.base.history and changes.entries else chain.until
    if not written:
        return tip
    position = written if chain.base.source == "cluster" else changes.after
    tip = tip._replace(position=position, digest="", stretches=changes.stretches or tip.stretches)
    # A directory's write has the time at which it was read, but its stretch may know better.
    written_ms = physical_ms(written)
    if tip.stretch is not None and tip.stretch.written_ms:
        written_ms = min(written_ms, tip.stretch.written_ms)
    return tip._replace(written_ms=written_ms, dated_ms=written_ms if chain.base.history else 0)


def delete_chain(storage: Storage, base_id: str) -> int:
    """Remove the objects that follow a base, and return their size."""
    objects = []
    for stored in storage.list(f"{CHANGES}/{base_id}"):
        _, _, file_name = stored.path.rpartition("/")
        name = file_name.removesuffix(UNFINISHED_SUFFIX)
        if name == END or _NAME.fullmatch(name) or _RESUMED.fullmatch(name):  # any other file is not ours
            objects.append(stored)
    deque(in_parallel(storage.delete, [stored.path for stored in objects]), maxlen=0)  # runs all deletes
    return sum(stored.size for stored in objects)


def encode_changes(
    path: str, before: int, after: int, entries: Sequence[Entry], stretches: Sequence[Stretch] = ()
) -> bytes:
    """Return the object to store at `path`. `before` and `after` are the source's positions around the entries."""
    import zstandard

    parts = []
    for timestamp, content in entries:
        kind, data = (_FAMILIES, json.dumps(content).encode()) if isinstance(content, dict) else (_BATCH, content)
        parts += [_ENTRY.pack(kind, timestamp, len(data)), data]
    if stretches:
        data = b"".join(map(encode_stretch, stretches))
        parts += [_ENTRY.pack(_STRETCHES, 0, len(data)), data]
    body = b"".join(parts)
    has_declarations = any(isinstance(content, dict) and RECORDS_FAMILY in content for _, content in entries)
    checked = (
        _HEADER.pack(VERSION if stretches or has_declarations else 1, before, after, len(body), len(path))
        + path.encode()
    )
    checked += zstandard.ZstdCompressor(level=1).compress(body)
    return _PREFIX.pack(_MAGIC, crc32c(checked)) + checked


def decode_changes(data: bytes, path: str, where: str) -> Changes:
    """Decode the object that was found at `path`. Raises Corruption, which names `where`."""
    path_at = _PREFIX.size + _HEADER.size
    if len(data) < path_at or _PREFIX.unpack_from(data) != (_MAGIC, crc32c(memoryview(data)[_PREFIX.size :])):
        raise Corruption("an object of changes is cut off or has changed", path=where)
    version, before, after, size, path_size = _HEADER.unpack_from(data, _PREFIX.size)
    if not 1 <= version <= VERSION:
        raise Corruption("unknown format of changes", path=where, expected=VERSION, found=version, hint="upgrade nokv")
    if (own_path := data[path_at : path_at + path_size]) != path.encode():
        raise Corruption(f"this object of changes was stored as {own_path[:200]!r}", path=where)
    try:
        return _parse_body(before, after, _decompress(memoryview(data)[path_at + path_size :], size))
    except (ValueError, struct.error, RecursionError) as error:
        raise Corruption(f"an object of changes is malformed: {error}", path=where) from None


def _decompress(data: memoryview, size: int) -> bytes:
    """Decompress in pieces, so that a wrong `size` allocates nothing. Raises ValueError."""
    import zstandard

    # One byte more than expected is asked for, which reveals a body that is too long.
    pieces = []
    left = min(size, BODY_BYTES_MAX) + 1
    try:
        with zstandard.ZstdDecompressor().stream_reader(data) as reader:
            while left and (piece := reader.read(min(left, 8 << 20))):
                pieces.append(piece)
                left -= len(piece)
    except zstandard.ZstdError as error:
        raise ValueError(error) from None
    if left != 1 or size > BODY_BYTES_MAX:
        raise ValueError("its body has another size")
    return b"".join(pieces)


def _parse_body(before: int, after: int, body: bytes) -> Changes:
    changes, offset = Changes(before, after, []), 0
    while offset < len(body):
        kind, timestamp, size = _ENTRY.unpack_from(body, offset)
        start = offset + _ENTRY.size
        offset = start + size
        if offset > len(body) or kind not in (_FAMILIES, _BATCH, _STRETCHES):
            raise ValueError("an entry is cut off, or of an unknown kind")
        content = body[start:offset]
        if kind != _STRETCHES:
            changes.entries.append(Entry(timestamp, content if kind == _BATCH else _families(content)))
        elif None in (stretches := decode_stretches(content)):
            raise ValueError("a stretch is malformed")
        else:
            changes = changes._replace(stretches=tuple(filter(None, stretches)))
    return changes


def _families(data: bytes) -> dict[str, int]:
    families = json.loads(data)
    if type(families) is not dict or not all(type(n) is int and 0 <= n < 256 for n in families.values()):
        raise ValueError("its families are malformed")
    return families
