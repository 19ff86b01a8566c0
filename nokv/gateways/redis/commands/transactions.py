"""MULTI, EXEC and WATCH. The queued commands run in one unit, so they are one record or one transaction. Pure.

WATCH remembers the version token of each key, which shows a change by any gateway. A key that is created and deleted
again has no version token. In a directory its watchers are told of each commit. On a cluster WATCH leaves a marker row
for an absent key, and the transaction that creates the key deletes the marker.

A *unit* of work is one atomic group of reads and writes. A command that has only the connection returns `Deferred` to
get a unit, and a unit returns `Later` for what must run once, after its commit.
"""

from functools import partial

from nokv._ext.redis.keyspace import WATCH_MARKERS
from nokv._ext.redis.replies import NULL_ARRAY, CommandError
from nokv.gateways.redis.core.call import OK, Call, Deferred, Reply, Request
from nokv.gateways.redis.core.client import Awaited, Client, KeyVersion, Later
from nokv.gateways.redis.core.table import Family
from nokv.gateways.redis.storage.layout import ID_BYTES, SWAPS, WATCHED_UNTIL, u64

family = Family("transactions")

MARKER_MS = 3_600_000
"""A marker lasts at least this long after a WATCH. Once it is gone, EXEC fails as if the key had changed."""


@family.on_connection("MULTI", "unqueued allow_busy")
def multi(client: Client) -> Reply:
    if client.queued is not None:
        raise CommandError("ERR MULTI calls can not be nested")
    client.queued = []
    return OK


@family.on_connection("DISCARD", "unqueued allow_busy")
def discard(client: Client) -> Reply:
    if client.queued is None:
        raise CommandError("ERR DISCARD without MULTI")
    client.end_transaction()
    return OK


@family.on_connection("EXEC", "unqueued")
def exec_(client: Client) -> Reply:
    requests, watched = client.queued, client.watched
    queue_failed, watch_failed = client.queue_failed, client.watch_failed
    if requests is None:
        raise CommandError("ERR EXEC without MULTI")
    client.end_transaction()
    if queue_failed:
        raise CommandError("EXECABORT Transaction discarded because of previous errors.")
    if watch_failed:
        return NULL_ARRAY

    def run(call: Call) -> Reply:
        if call.refusal and any(command.grows for command, _ in requests):
            return CommandError(f"EXECABORT Transaction discarded because of: {call.refusal}")
        for (db, key), version in watched.items():
            with call.selected(db):
                if _version(call, key, marks=False) != version:
                    return NULL_ARRAY
        results = [_run_queued(call, request) for request in requests]
        return Later(partial(_settle, results))

    return Deferred(run, requests)


def _settle(results: list[Reply], client: Client) -> Reply:
    """Return the reply of EXEC, after running the parts of its commands that had to wait for the commit."""
    replies = [client.settled(result) for result in results]

    async def gather() -> Reply:
        return [await reply.function() if type(reply) is Awaited else reply for reply in replies]

    return Awaited(gather) if Awaited in map(type, replies) else replies


def _run_queued(call: Call, request: Request) -> Reply:
    command, words = request
    if command.on_connection:
        return Later(partial(command.apply, words=words))
    return call.attempt(command, words)


@family.on_connection("WATCH key [key ...]", "unqueued allow_busy")
def watch(client: Client, *keys: bytes) -> Reply:
    if client.queued is not None:
        raise CommandError("ERR WATCH inside MULTI is not allowed")

    def run(call: Call) -> Reply:
        return Later(partial(_watch, {key: _version(call, key, marks=True) for key in keys}))

    return Deferred(run, requests=())


@family.on_connection("UNWATCH")
def unwatch(client: Client) -> Reply:
    client.end_transaction()
    return OK


def _watch(versions: dict[bytes, KeyVersion], client: Client) -> Reply:
    client.watch(versions)
    return OK


def _version(call: Call, key: bytes, *, marks: bool) -> KeyVersion:
    """Return the present version of a key. With `marks`, an absent key on a cluster gets a marker that will last."""
    unit = call.unit
    entry, swap = call.find(key), unit.get(SWAPS + bytes([call.db]))
    if entry is not None or not call.state.has_peers:
        return KeyVersion(version_token=None if entry is None else entry.version_token, marker=None, swap=swap)

    # A marker holds an id and the time at which it ends. A renewal keeps the id, so that it fails no other client's
    # EXEC, and lasts twice as long as needed, so that most WATCH commands write nothing.
    row = WATCH_MARKERS + bytes([call.db]) + key
    marker = unit.get(row) or b""
    until_ms = int.from_bytes(marker[ID_BYTES:])
    marker_id = marker[:ID_BYTES] if until_ms >= call.now_ms else None
    if marks and until_ms < call.now_ms + MARKER_MS:
        marker_id = marker_id or call.state.new_id()
        until_ms = call.now_ms + 2 * MARKER_MS
        unit.put(row, marker_id + u64(until_ms))
        if int.from_bytes(unit.get(WATCHED_UNTIL) or b"") < until_ms:  # only until then do writers look for markers
            unit.put(WATCHED_UNTIL, u64(until_ms + MARKER_MS))
        call.needs_write = call.has_watch_markers = True
    return KeyVersion(version_token=None, marker=marker_id, swap=swap)
