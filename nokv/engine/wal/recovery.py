"""Decides after a crash which segments form the log, where it ends, and whether damage is a torn tail or corruption.

This module only reads. docs/internals/formats/wal.md gives the reasons for its rules:

- Every segment's header names its predecessor, and is durable before the segment is used. Following these names
  back from the newest segment gives the chain. Other files are left over from an earlier cut or removal.
- The first record of a used segment, its link, says where the previous segment ended. A segment without a link was
  prepared but not used.
- If the first invalid record is at offset X, the first of these cases applies:
  1. A later mark says that X was synced.                                    -> Corruption
  2. X looks like a write that never reached the disk (zeros).               -> the log ends at X
  3. A valid record follows.                                                 -> Corruption
  4. No valid record follows, so it is the torn tail of an ordinary crash.   -> the log ends at X
- The log must reach the end that the last close has recorded (end.py).

A *sync mark*, or mark, is a record that says up to which position the log had been synced.
"""

import struct
from collections.abc import Callable
from typing import NamedTuple

from nokv._ext.wal.segment import DATA_START, HEADER_SIZE, TYPE_LINK, TYPE_SEGMENT, SegmentReader
from nokv.engine.wal.end import END_NAME, MAGIC, NO_END, read_end
from nokv.env.ownership import SECTOR_BYTES, read_part
from nokv.env.ports import Buffer, Files
from nokv.errors import Corruption, NotSupported

__all__ = [
    "MAGIC",
    "RecoveredLog",
    "SegmentInfo",
    "check_age",
    "check_beginning",
    "decode_segment_header",
    "encode_segment_header",
    "follow_chain",
    "is_hard_linked",
    "is_log_file",
    "missing_log",
    "read_info",
    "read_link",
    "recover",
    "segment_name",
]

FORMAT_VERSION = 1
_HEADER = struct.Struct("<8sIIQQQ")  # magic, version, zero, capacity, previous number, zero
_LINK = struct.Struct("<QQ")  # previous number, previous end
LINK_RECORD_BYTES = HEADER_SIZE + _LINK.size
SEGMENT_SUFFIX = ".wal"
FREE_SUFFIX = ".free"
WITNESS_NAME = "000000000000.free"  # an empty file of directory/ancestry.py
SMALL_BYTES = 512 << 10  # a segment up to this size is scanned whole, see `_data_end`
NUMBER_DIGITS = 10  # in the name of a segment

assert HEADER_SIZE + _HEADER.size <= DATA_START


def segment_name(number: int) -> str:
    return f"{number:0{NUMBER_DIGITS}d}{SEGMENT_SUFFIX}"


def segment_number(name: str) -> int | None:
    """Return the number in a segment's file name, or None for any other name."""
    stem = name[: -len(SEGMENT_SUFFIX)]
    numbered = len(stem) >= NUMBER_DIGITS and stem.isascii() and stem.isdigit()
    return int(stem) if numbered and name.endswith(SEGMENT_SUFFIX) else None


def is_hard_linked(files: Files, path: str) -> bool:
    """Return True if the file has a second name. It then belongs to a backup too, and nothing may be appended to it."""
    _device, _inode, links, *_ = files.identity(path)
    return links != 1


def is_log_file(files: Files, path: str) -> bool:
    """Return True if NoKV has made `path`: a segment, a freed one, or one that a crash has left unfinished."""
    _, _, name = path.rpartition("/")
    if segment_number(name.replace(FREE_SUFFIX, SEGMENT_SUFFIX)) is None:
        return False
    head = read_part(files, path, 0, SECTOR_BYTES)
    if head is None:
        return False
    # A segment that was never used has only zeros after the place of its header, which may itself be torn.
    unfinished = not any(head[DATA_START:] if len(head) == SECTOR_BYTES else head)
    return unfinished or head.startswith(MAGIC, HEADER_SIZE) or _is_partial_copy(files, path, head)


def _is_partial_copy(files: Files, path: str, head: bytes) -> bool:
    """Return True if `path`, which begins with `head`, is an interrupted copy of a segment (see found.py).

    A copy into a mapped file stores its bytes in any order, so any of them may still be zero."""
    if not path.endswith(FREE_SUFFIX):
        return False
    original = read_part(files, path.removesuffix(FREE_SUFFIX) + SEGMENT_SUFFIX, 0, SECTOR_BYTES) or b""
    if len(original) != len(head) or not original.startswith(MAGIC, HEADER_SIZE):
        return False
    return all(byte in (0, wanted) for byte, wanted in zip(head, original, strict=True))


def encode_segment_header(capacity: int, previous: int) -> bytes:
    return _HEADER.pack(MAGIC, FORMAT_VERSION, 0, capacity, previous, 0)


def encode_link(previous: int, previous_end: int) -> bytes:
    return _LINK.pack(previous, previous_end)


class SegmentInfo:
    """One segment of the log. Its records are in [DATA_START, end)."""

    def __init__(self, number: int, path: str, capacity: int, previous: int) -> None:
        self.number = number
        self.path = path
        self.capacity = capacity
        self.previous = previous
        self.end: int = DATA_START


Walk = Callable[[SegmentReader, int, str], object]
"""Moves a reader over the valid records before an offset; the path is for error messages."""


class RecoveredLog:
    """The result of `recover`. A position in the log is a pair (segment, offset)."""

    def __init__(self) -> None:
        self.segments: list[SegmentInfo] = []  # the log, oldest first
        self.leftovers: list[tuple[int, str]] = []  # files outside the log, by number
        self.highest_number = 0
        self.free: list[str] = []  # files kept for recycling
        self.unsynced: list[SegmentInfo] = []  # segments that no sync mark covers completely
        # Whether appends may resume in the last segment: only zeros follow its end, neither a later segment nor the
        # manifest has moved past it, and it has no other hard link, which would be a backup.
        self.may_resume = False
        self.durability_marker = b""  # the last one; see `Wal.append_durability_marker`
        self.mark = NO_END  # the position in the last sync mark
        self.closed_at = NO_END  # the end that the last close has recorded


class _Evidence(NamedTuple):
    """The result of a search for valid records in a part of a segment, which may be beyond the end of the log."""

    records: int
    mark: tuple[int, int] | None  # the position in the last sync mark among them
    is_blank: bool  # all bytes are zero

    @property
    def has_more_than_header(self) -> bool:
        """For a whole segment: whether it has been used, because its header is a record too."""
        return self.records > 1


def decode_segment_header(path: str, payload: bytes) -> tuple[int, int]:
    """Return the segment's capacity and the number of its predecessor, or 0 for none."""
    if len(payload) != _HEADER.size:
        raise Corruption(
            "segment header has a wrong length", path=path, offset=0, expected=_HEADER.size, found=len(payload)
        )
    magic, version, _zero, capacity, previous, _zero = _HEADER.unpack(payload)
    if magic != MAGIC:
        raise Corruption("not a WAL segment", path=path, offset=HEADER_SIZE, expected=MAGIC, found=magic)
    if version != FORMAT_VERSION:
        raise NotSupported(
            f"{path}: WAL format {version} is newer than this program reads ({FORMAT_VERSION})", hint="upgrade nokv"
        )
    return capacity, previous


def read_info(number: int, path: str, data: Buffer) -> SegmentInfo | None:
    """Return the segment's header, or None if a crash or an unfinished creation left no complete one."""
    reader = SegmentReader(data, number)
    if reader.state() != "record":
        # Without a valid record anywhere from offset 0 on, the segment was never used.
        if not _Evidence(*reader.evidence(0)).records:
            return None
        # Records follow only a durable header. It is damaged, unless a writer has written it since the first look.
        if reader.state() != "record":
            expected, found = reader.checksums()
            raise Corruption("segment header is damaged", path=path, offset=0, expected=expected, found=found)

    # Read only the record at offset 0. The None accepts every type.
    records = reader.records(None, stop=1, limit=1)
    if not records:  # freed and zeroed by its writer meanwhile
        return None
    ((_, record_type, payload),) = records
    if record_type != TYPE_SEGMENT:
        raise Corruption(
            "first record is not a segment header", path=path, offset=0, expected=TYPE_SEGMENT, found=record_type
        )
    capacity, previous = decode_segment_header(path, payload)
    if capacity != memoryview(data).nbytes:
        raise Corruption(
            "segment has a wrong size", path=path, offset=0, expected=capacity, found=memoryview(data).nbytes
        )
    return SegmentInfo(number, path, capacity, previous)


def skip(reader: SegmentReader, stop: int, path: str) -> None:
    """The `Walk` that only checks the records."""
    reader.skip_valid(stop)


def recover(
    files: Files, directory: str, walk: Walk = skip, first_needed: int = 0, *, to_write: bool = False
) -> RecoveredLog:
    """Find the segments of the log and its end. `walk` sees every valid record once and in order, before the log is
    known to be sound. `to_write` says that the caller wants to append to the log."""
    log = RecoveredLog()
    log.closed_at = read_end(files, directory)  # first, because a writer may extend the log and close meanwhile

    # 1. Find the chain of segments from their headers.
    found = _find_segments(files, directory, log)
    chain = follow_chain(found.infos)
    _check_blank(found, chain)
    if to_write:  # a writer removes the segments without a header, so they must not be a user's files
        for _, path in found.blank:
            if not is_log_file(files, path):
                raise Corruption("not a WAL segment", path=path, offset=0, hint="move it away, or: nokv repair")

    # 2. Read the records, up to the segment in which the log ends.
    unmarked_end = 0  # the end of the last record that is not a sync mark
    for index, info in enumerate(chain):
        reader, evidence = _read_segment(files, info, chain[index + 1 :], found.data, walk)
        log.segments.append(info)
        log.mark = max(log.mark, reader.mark)
        unmarked_end = reader.unmarked_end
        log.durability_marker = reader.durability_marker or log.durability_marker
        if evidence is not None:  # the log ends in this segment
            after_end, *in_later = evidence
            # A later segment with only a header was prepared and not used. One with a link closes this segment.
            is_open = after_end.is_blank and not any(segment.has_more_than_header for segment in in_later)
            # The segment must also have been used, and the manifest must not have moved past it.
            log.may_resume = is_open and info.end > DATA_START and info.number >= first_needed
            if log.may_resume and to_write:
                log.may_resume = not is_hard_linked(files, info.path)
            break
    in_log = {info.number for info in log.segments}
    outside = [(info.number, info.path) for info in found.infos.values() if info.number not in in_log]
    log.leftovers = sorted(found.blank + outside)
    if not log.segments:
        return log

    # 3. Find the segments that may not be on disk. A sync mark is not itself synced, which matters everywhere except at
    # the end of the last segment.
    *earlier, last = log.segments
    _check_end(last, log.closed_at)
    log.unsynced = [info for info in earlier if (info.number, info.end) > log.mark]
    if (last.number, unmarked_end) > log.mark:
        log.unsynced.append(last)
    elif not log.may_resume:
        # The link of the next segment must not point past a final mark, which a power loss could still take.
        _, last.end = max((last.number, unmarked_end), log.closed_at)
    return log


def _check_end(last: SegmentInfo, closed_at: tuple[int, int]) -> None:
    """Raise Corruption if the log, which ends in `last`, was longer when it was closed."""
    if (last.number, last.end) < closed_at:
        number, offset = closed_at
        raise Corruption(
            f"the write-ahead log is incomplete: it reached offset {offset} of {segment_name(number)} at its close. "
            f"Either this is an incomplete copy, or older files were restored, as by git, and wal/{END_NAME} was left",
            path=last.path,
            offset=last.end,
            hint=f"if you have put an older state back on purpose, remove {last.path.rpartition('/')[0]}/{END_NAME}; "
            "otherwise copy or restore the whole directory again, or keep what can be read: nokv repair",
        )


class _FoundFiles(NamedTuple):
    """The segments in a directory, before it is known which of them form the log."""

    data: dict[int, Buffer]
    infos: dict[int, SegmentInfo]
    blank: list[tuple[int, str]]  # (number, path) of those without a header


def _find_segments(files: Files, directory: str, log: RecoveredLog) -> _FoundFiles:
    """Map all segments and read their headers. This also sets `log.free` and `log.highest_number`."""
    found = _FoundFiles(data={}, infos={}, blank=[])
    for name in files.listdir(directory):
        number = segment_number(name)
        path = f"{directory}/{name}"
        if number is None:
            if name not in (END_NAME, WITNESS_NAME) and is_log_file(files, path):
                log.free.append(path)
            continue
        log.highest_number = max(log.highest_number, number)
        found.data[number] = files.map_file(path)
        info = read_info(number, path, found.data[number])
        if info is None:
            found.blank.append((number, path))
        else:
            found.infos[number] = info
    return found


def follow_chain(infos: dict[int, SegmentInfo]) -> list[SegmentInfo]:
    """Return the chain of segments that ends with the newest one, oldest first."""
    chain: list[SegmentInfo] = []
    number = max(infos, default=0)
    while number in infos:
        info = infos[number]
        chain.append(info)
        if info.previous >= number:
            raise Corruption("segment names a later one as its predecessor", path=info.path, offset=HEADER_SIZE)
        number = info.previous
    chain.reverse()
    return chain


def _check_blank(found: _FoundFiles, chain: list[SegmentInfo]) -> None:
    """Raise Corruption if a segment that has no header must have had one before."""
    for number, path in found.blank:
        if chain and number == chain[0].previous:
            # A header is durable before its segment is used, and a freed one is zeroed only when its name is gone.
            raise Corruption("segment header is damaged, and so is every record", path=path, offset=0)
        size = memoryview(found.data[number]).nbytes
        # A file is empty if its process has died before giving it its size, or if its first sync has failed. The log
        # then passes over it. Any other short file had been longer.
        if 0 < size < DATA_START or (size == 0 and chain and number < chain[0].previous):
            raise Corruption("segment is cut short", path=path, offset=size)


def _read_segment(
    files: Files, info: SegmentInfo, later: list[SegmentInfo], data: dict[int, Buffer], walk: Walk
) -> tuple[SegmentReader, list[_Evidence] | None]:
    """Walk the segment's records and set its end. Return the reader, and the evidence from beyond the end if the log
    ends in this segment, or None if it continues in the next one."""
    stop = read_link(later[0], data[later[0].number], info.number) if later else None
    reader = SegmentReader(data[info.number], info.number, DATA_START)
    while True:
        walk(reader, info.capacity if stop is None else stop, info.path)
        info.end = reader.offset
        if stop is not None and (reader.offset > stop or stop > info.capacity):
            raise Corruption(
                "a segment's link does not point to the end of a record",
                path=later[0].path,
                offset=DATA_START,
                expected=f"at most {info.capacity}" if stop > info.capacity else reader.offset,
                found=stop,
            )
        if reader.offset == stop:
            return reader, None
        # The log ends here, whether it was meant to (no used segment follows) or not.
        evidence = _may_end(files, info, reader, data, later)
        if evidence is not None:  # otherwise a writer has appended meanwhile, so read on
            return reader, evidence


def check_age(directory: str, highest_number: int, first_needed: int) -> None:
    """Raise Corruption if the log is older than the manifest, which names only segments that were on disk. Recovery
    would never read records that are appended to such a log."""
    if highest_number < first_needed:
        raise Corruption(
            f"the write-ahead log ends with segment {highest_number}, and the manifest begins with {first_needed}: "
            "they are from different times",
            path=directory,
            hint="restore the whole directory from one backup, or keep what can be read: nokv repair",
        )


def check_beginning(segments: list[SegmentInfo], highest_number: int, log_number: int) -> None:
    """Raise Corruption if a segment is missing that a manifest with this log number needs. A log number of 0 means that
    nothing was ever flushed, so all segments are needed."""
    first = segments[0]
    directory = first.path.rpartition("/")[0]
    check_age(directory, highest_number, log_number)
    missing = first.previous  # 0 if the log still has its very first segment
    if log_number:
        missing = log_number if first.number > log_number else 0
    if missing:
        raise Corruption(
            f"WAL segment {missing} is missing: the manifest needs it",
            path=directory,
            found=first.number,
            hint="restore it, or keep what can be read: nokv repair",
        )


def missing_log(files: Files, directory: str) -> Corruption:
    """Return the error for a directory without segments. A log rotation tool may have compressed them."""
    names = files.listdir(directory) if files.exists(directory) else []
    packed = [name for name in names if SEGMENT_SUFFIX + "." in name]
    hint = f"unpack {packed[0]}" if packed else "restore wal/ from where it went"
    return Corruption("the write-ahead log is missing", path=directory, hint=f"{hint}, or go on without: nokv repair")


def read_link(info: SegmentInfo, data: Buffer, previous: int) -> int | None:
    """Return the offset at which the previous segment ended, or None if this one has no readable link."""
    reader = SegmentReader(data, info.number, DATA_START)
    if reader.state() != "record":
        return None
    # Read only the record at DATA_START. The None accepts every type.
    records = reader.records(None, stop=DATA_START + 1, limit=1)
    if not records:  # freed and zeroed by its writer meanwhile
        return None
    ((_, record_type, payload),) = records
    if record_type != TYPE_LINK or len(payload) != _LINK.size:
        raise Corruption("a segment does not begin with a link", path=info.path, offset=DATA_START, found=record_type)
    number, end = _LINK.unpack(payload)
    if number != previous:
        raise Corruption(
            "a segment's link contradicts its header",
            path=info.path,
            offset=DATA_START,
            expected=previous,
            found=number,
        )
    return int(end)


def _data_end(files: Files, info: SegmentInfo) -> int:
    """Return an offset after which the segment has only zeros. Scanning a small segment is faster than asking the file
    system."""
    return info.capacity if info.capacity <= SMALL_BYTES else files.data_end(info.path)


def _may_end(
    files: Files, info: SegmentInfo, reader: SegmentReader, data: dict[int, Buffer], later: list[SegmentInfo]
) -> list[_Evidence] | None:
    """Decide whether the log may end at the invalid record at `reader.offset`, and raise Corruption if not.

    Return the evidence from after that record, in its segment and in each later one. Return None if the record is valid
    now, which means that a writer is active and wrote the later records after it."""
    cut = reader.offset
    after_cut = _Evidence(*reader.evidence(cut, _data_end(files, info)))
    in_later = [_Evidence(*SegmentReader(data[s.number], s.number).evidence(0, _data_end(files, s))) for s in later]
    evidence = [after_cut, *in_later]

    # Apply the cases of the module's docstring.
    synced = any(part.mark is not None and part.mark > (info.number, cut) for part in evidence)
    follows = after_cut.records > 0 or any(part.has_more_than_header for part in in_later)
    if not synced and (not follows or reader.looks_unwritten()):  # cases 4 and 2 of the module's docstring
        return evidence
    if reader.state() == "record" and reader.offset < info.capacity:  # a writer has completed it meanwhile
        return None

    # Case 1 or 3.
    expected, found = reader.checksums() if reader.state().startswith("bad") else (None, None)
    what = "a record that had been synced is damaged" if synced else "a damaged record is followed by valid ones"
    raise Corruption(
        f"{what} ({reader.state()})",
        path=info.path,
        offset=cut,
        expected=expected,
        found=found,
        hint="restore a backup, or `nokv repair` to keep what precedes it",
    )
