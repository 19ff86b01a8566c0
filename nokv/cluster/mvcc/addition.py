"""The step that adds to a counter, so that `increment` needs no read and cannot lose a conflict. Pure.

The step is a blind `commit_at_once` whose value the leader computes. It is therefore recognised when it comes twice.
Its answer has the value that the counter had before the commit. A repeated step finds that value again below its own
commit record, because no sweep removes the versions that a reader at `start_ts` or later could see.
"""

from collections.abc import Sequence

from nokv._ext.base.batch import EXPIRY_MS_LIMIT
from nokv._ext.cluster.mvcc import TS_MAX, decode_write, write_extras
from nokv._ext.typed.rows import decode_int, encode_int
from nokv.api.numeric import Addition, AtLeast, addition, apply_all, from_decimal
from nokv.cluster.mvcc import steps
from nokv.cluster.mvcc.locks import KIND_DELETE, KIND_PUT
from nokv.cluster.mvcc.promoted import PromotedData
from nokv.cluster.mvcc.steps import Answer, Batch, Outcome
from nokv.cluster.mvcc.view import ReadView, RegionView, versions_of
from nokv.cluster.timestamps import physical_ms
from nokv.errors import UsageError

ADDENDS_MAX = 1024
"""Maximum number of addends in one step."""
NUMBER_BYTES_MAX = 64
"""Maximum size of an addend, and of a counter to which a store adds."""


def add(
    view: ReadView,
    batch: Batch,
    key: bytes,
    addends: Sequence[bytes],
    *,
    is_int64: bool,
    ttl_ms: int,
    now_ms: int,
    start_ts: int,
    after_ts: int,
    commit_ts: int,
    collected_ts: int,
    counts: bool,
) -> Answer:
    """Add decimal numbers, one after another, to the counter at `key`. It is decimal text unless it `is_int64`.

    An addend such as b">7" raises a decimal counter to at least that number instead.

    A counter keeps its expiry. A new one gets `ttl_ms`, which counts from `now_ms` or from the commit if that is later.
    `Answer.lock` is the former value, which is empty for a new counter. CONFLICT means that nothing was written,
    because the store cannot add to this value. The client then uses a transaction, which also reports any error.
    """
    found = _counter(view, key, TS_MAX, physical_ms(commit_ts))
    stored, expires_ms = found or (b"", 0)
    total = None if found is None else _sum(key, stored, addends, is_int64=is_int64)
    if not stored and ttl_ms:  # The time is rounded up, so that the counter never expires early.
        expires_ms = min(max(now_ms, physical_ms(commit_ts)) + 1 + ttl_ms, EXPIRY_MS_LIMIT)

    # Even without a sum, the step must report a lock or its own earlier attempt.
    answer = steps.commit_at_once(
        view,
        _Discarded() if total is None else batch,
        [(key, total)],
        start_ts=start_ts,
        commit_ts=commit_ts,
        collected_ts=collected_ts,
        expiries={key: expires_ms},
        counts=counts,
        blind=True,
        after_ts=max(after_ts, 1),
    )
    if answer.outcome is Outcome.COMMITTED:
        stored, _ = _counter(view, key, answer.ts - 1, physical_ms(answer.ts)) or (b"", 0)
    elif answer.outcome is not Outcome.DONE:
        return answer
    elif total is None:
        return Answer(Outcome.CONFLICT, key=key)
    return Answer(answer.outcome, answer.ts, lock=stored)


def _counter(view: ReadView, key: bytes, ts: int, now_ms: int) -> tuple[bytes, int] | None:
    """Return the value of a key at `ts` and its expiry, or (b"", 0) if it has none. Return None if it is no counter."""
    for _, record in versions_of(view, key, ts):
        kind, _, value = decode_write(record)
        expires_ms, _ = write_extras(record)
        if kind == KIND_DELETE or (kind == KIND_PUT and 0 < expires_ms <= now_ms):
            return b"", 0
        if kind == KIND_PUT:
            return (value, expires_ms) if value and len(value) <= NUMBER_BYTES_MAX else None

    # A promoted value expires by the clock of its store, so a repeated step might not find it again.
    promoted = view.promoted if isinstance(view, RegionView) else PromotedData(view)
    if promoted.get(key) is None:
        return b"", 0
    value = None if promoted.expires(key) else promoted.get(key)  # It may have expired since the first look.
    return (value, 0) if value and len(value) <= NUMBER_BYTES_MAX else None


def _sum(key: bytes, stored: bytes, addends: Sequence[bytes], *, is_int64: bool) -> bytes | None:
    """Return the value after all additions, or None if one of them fails."""
    try:
        total, _ = apply_all([_parsed(key, addend, is_int64=is_int64) for addend in addends], key, stored or None)
    except UsageError, ValueError, TypeError, OverflowError:
        return None
    return total


def _parsed(key: bytes, addend: bytes, *, is_int64: bool) -> Addition:
    if is_int64:
        return Addition(from_decimal(key, addend), lambda _, data: decode_int(data), encode_int)
    if addend.startswith(AtLeast.MARK):
        return AtLeast(from_decimal(key, addend.removeprefix(AtLeast.MARK)))
    return addition(from_decimal(key, addend))


class _Discarded:
    """A batch that keeps nothing."""

    def put(self, key: bytes, value: bytes, family: str, /) -> None:
        pass

    def delete(self, key: bytes, family: str, /) -> None:
        pass
