"""Builds the locks that a client meets."""

from nokv.client.txn.commit import TTL_MS
from nokv.cluster.mvcc.locks import KIND_PUT, Lock, encode_lock
from nokv.cluster.mvcc.steps import Answer, Outcome


def lock_record(start_ts, ttl_ms=TTL_MS):
    return encode_lock(Lock(start_ts, b"p", ttl_ms=ttl_ms, min_commit_ts=0, kind=KIND_PUT, value=b""))


def locked(key, start_ts):
    return Answer(Outcome.LOCKED, key=key, lock=lock_record(start_ts))
