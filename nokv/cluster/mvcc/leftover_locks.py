"""Commits the locks that committed transactions have left in the data of a stopped store. Pure.

In a cluster, the next reader finishes such a lock. Without a cluster, the same steps run here on the records alone.
"""

from nokv._ext.base.batch import WriteBatch
from nokv.cluster.mvcc.locks import decode_pending
from nokv.cluster.mvcc.range_steps import resolve_ranges
from nokv.cluster.mvcc.steps import Batch, Outcome, check_keys, check_status, commit, scan_locks
from nokv.cluster.mvcc.view import ReadView, RegionView


def commit_leftover_locks(view: RegionView, batch: Batch) -> None:
    """Add the missing commit records to `batch`. The locks of transactions that are not known to be committed stay."""
    engine = view.engine
    locks = list(scan_locks(engine))
    primaries = {lock.start_ts: lock.primary for _, lock in locks}
    primaries |= {lock.start_ts: lock.primary for lock in view.ranges.locks.values()}
    committed = {start_ts: _commit_ts(engine, primary, start_ts) for start_ts, primary in primaries.items()}
    for key, lock in locks:
        if commit_ts := committed[lock.start_ts]:
            commit_ts = max(commit_ts, lock.min_commit_ts)
            commit(engine, batch, [key], start_ts=lock.start_ts, commit_ts=commit_ts, collected_ts=0)
    for start_ts, commit_ts in committed.items():
        if commit_ts:
            resolve_ranges(view, batch, start_ts=start_ts, commit_ts=commit_ts)


def _commit_ts(view: ReadView, primary: bytes, start_ts: int) -> int:
    """Return the timestamp at which the transaction has committed, or 0 if the records do not show that it has."""
    unused = WriteBatch()  # Neither step writes, because no reader waits and nothing has expired.
    answer = check_status(view, unused, primary, start_ts=start_ts, now_ts=0, reader_ts=0, expired=False)
    if answer.lock:  # A parallel commit has happened as soon as all its keys are locked.
        primary_ts = answer.ts
        answer = check_keys(view, unused, decode_pending(answer.lock), start_ts=start_ts, expired=False)
        if answer.outcome is Outcome.DONE:
            return max(primary_ts, answer.ts)
    return answer.ts if answer.outcome is Outcome.COMMITTED else 0
