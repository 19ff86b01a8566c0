"""Runs the scan command of a client, which returns values, values with their versions, or locks. Pure.

Limits bound the result of a scan but not its work, because deleted, expired and newer rows are read too. So a scan
pauses after `ROWS_PER_SLICE` rows. If it has found a pair by then it answers, and the client asks for the rest.

The work between two such pauses is a *slice*.
"""

import itertools
import sys
from collections.abc import Generator, Sequence
from typing import TYPE_CHECKING

from nokv._ext.cluster.command import PackedPairs, question_of
from nokv._ext.cluster.mvcc import Budget, Lifetimes
from nokv.cluster.mvcc.counting import present_version
from nokv.cluster.mvcc.locks import SCAN_LOCK_OWNERS, encode_lock
from nokv.cluster.mvcc.reader import MvccReader, ReadView
from nokv.cluster.mvcc.steps import scan_locks
from nokv.cluster.raftstore.request import Scan
from nokv.errors import KeyLocked

if TYPE_CHECKING:
    from nokv._ext.cluster.command import PackedResult

REVERSE, KEYS_ONLY, VERSIONS, LOCKS, FAMILIES, ASKS = 1, 2, 4, 8, 16, 64  # the flags of a scan (formats/command.md)
ANSWER_BYTES_MAX = 2 << 20
"""An answer ends with the value that fills it; the client asks again for the rest."""
ROWS_PER_SLICE = 16_384
"""Maximum number of stored rows that a scan reads in one event-loop iteration. That takes a few milliseconds."""
EMPTY_SLICES_MAX = 8
"""After this many slices without a pair, a client is told where to resume. A whole region would take too long."""
SCAN_GROUP_MAX = 8
"""Maximum number of commands in a group that has a scan, because each of them may fill an answer."""


def wants_versions(reads: Sequence[bytes | Scan]) -> bool:
    """Return True if one of these reads is a scan that asks for versions. A read that is only a key is a get."""
    for command in reads:
        if not isinstance(command, bytes):
            _start, _end, _limit, flags = command
            if flags & VERSIONS:
                return True
    return False


def run_scan(
    view: ReadView,
    reader: MvccReader,
    command: Scan,
    ts: int,
    passing: Sequence[int],
    lifetimes: Lifetimes,
    *,
    client_resumes: bool = False,
) -> Generator[None, None, PackedResult]:
    """Return the result in the form that `pack_results` takes. A lock fails only this scan, not its group.

    It yields after each slice that has found nothing. Only a caller whose view is a snapshot may resume it. With
    `client_resumes`, the result may be the last key that it has passed.

    `passing` names the transactions whose locks do not stop this reader, and `lifetimes` says which values have
    expired.
    """
    start, end, limit, flags = command
    if flags == SCAN_LOCK_OWNERS:
        return (yield from _lock_owners(reader, start, end))
    if flags & LOCKS:
        return _locks(view, start, end, limit)

    keys_only, reverse = bool(flags & KEYS_ONLY), bool(flags & REVERSE)
    for slices in itertools.count(1):
        budget = Budget(ROWS_PER_SLICE)
        try:
            pairs, more = reader.scan_packed(
                start,
                end,
                ts,
                limit=min(limit, sys.maxsize),  # the command has an unsigned number
                bytes_max=ANSWER_BYTES_MAX,
                reverse=reverse,
                keys_only=keys_only,
                passing=passing,
                families=bool(flags & (FAMILIES | VERSIONS)),  # a scan for a version names one key
                lifetimes=lifetimes,
                budget=budget,
            )
        except KeyLocked as error:
            return error
        if (stop := budget.stopped_at) is None:
            break  # The scan has reached its end or its limit.

        # The budget has ended the slice, so the range shrinks to the keys beyond `stop`. It may have none left.
        start, end = (start, stop) if reverse else (stop + b"\0", end)
        if (end or reverse) and start >= end and (not pairs or pairs.last == stop):
            more = False
        if pairs or not more:
            break  # There is something to answer.
        if client_resumes and slices == EMPTY_SLICES_MAX:
            return stop
        yield

    if flags & VERSIONS:  # Each value gets the version of its key in front.
        found, pairs = pairs.unpacked(), PackedPairs(keys_only=keys_only)
        for key, value in found:
            pairs.append(key, present_version(view, key, lifetimes.now_ms, ts).to_bytes(8, "big") + value)
    return pairs, more


def answer_question(commands: bytes, command: Scan, result: PackedResult) -> list[PackedResult]:
    """Return the results of a scan with a question, given that of the scan alone.

    These are its last key and the part that stands for its pairs, or else only the result itself.
    """
    from nokv.cluster.mvcc.summaries import decode_question, part_of

    question = decode_question(question_of(commands))
    if isinstance(result, tuple):
        (pairs, more), (_start, _end, _limit, flags) = result, command
        if pairs and (part := part_of(question, pairs, has_values=not flags & KEYS_ONLY)) is not None:
            return [(PackedPairs([(pairs.last, b"")], keys_only=True), more), part]
    return [result]


def _lock_owners(reader: MvccReader, start: bytes, end: bytes) -> Generator[None, None, bytes]:
    """Return the start timestamps of the transactions with locks in the range, sorted and with 8 bytes each."""
    owners: set[int] = set()
    for count, start_ts in enumerate(reader.lock_owners(start, end), 1):
        owners.add(start_ts)
        if count % ROWS_PER_SLICE == 0:
            yield
    return b"".join(start_ts.to_bytes(8, "big") for start_ts in sorted(owners))


def _locks(view: ReadView, start: bytes, end: bytes, limit: int) -> PackedResult:
    """Return the locked keys of the range with their lock records, and whether more are left."""
    pairs = PackedPairs()
    is_empty_range = end and start >= end
    for key, lock in () if is_empty_range else scan_locks(view, start, end):
        if 0 < limit <= len(pairs) or pairs.total >= ANSWER_BYTES_MAX:
            return pairs, True
        pairs.append(key, encode_lock(lock))
    return pairs, False
