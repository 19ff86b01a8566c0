"""DUMP and RESTORE of single keys, and SYNC, which `redis-cli --rdb` uses to fetch all of them."""

import contextlib

from nokv._ext.redis.replies import CommandError
from nokv.errors import Corruption, NotSupported
from nokv.gateways.redis.core.arguments import INT_MAX, integer, options, syntax_error
from nokv.gateways.redis.core.call import NO_REPLY, OK, Call, Reply
from nokv.gateways.redis.core.client import Awaited, Client
from nokv.gateways.redis.core.table import Family, quoted
from nokv.gateways.redis.rdb.dumping import stored_key
from nokv.gateways.redis.rdb.loading import add_items
from nokv.gateways.redis.rdb.reader import is_dump_payload, read_dump_payload
from nokv.gateways.redis.rdb.writer import restore_payload

family = Family("generic")
server_family = Family("server")

_REPLCONF_BYTES_MAX = 100
"""REPLCONF keeps this much of an option's new value, and as much of its earlier ones."""


@family.reads("DUMP key")
def dump(call: Call, key: bytes) -> Reply:
    entry = call.find(key)
    return restore_payload(stored_key(call, call.db, entry)) if entry else None


@family.writes("RESTORE key milliseconds payload [REPLACE] [ABSTTL] [IDLETIME seconds] [FREQ frequency]")
def restore(call: Call, key: bytes, time: bytes, payload: bytes, *words: bytes) -> Reply:
    # 1. Check the request. IDLETIME and FREQ are accepted, but have no effect.
    given = dict(options(words, {b"REPLACE": 0, b"ABSTTL": 0, b"IDLETIME": 1, b"FREQ": 1}))
    if b"IDLETIME" in given and b"FREQ" in given:
        raise syntax_error()
    (idle_time,) = given.get(b"IDLETIME", [None])
    (frequency,) = given.get(b"FREQ", [None])
    if idle_time is not None and integer(idle_time) < 0:
        raise CommandError("ERR Invalid IDLETIME value, must be >= 0")
    if frequency is not None and not 0 <= integer(frequency) <= 255:
        raise CommandError("ERR Invalid FREQ value, must be >= 0 and <= 255")
    if (old := call.find(key)) and b"REPLACE" not in given:
        raise CommandError("BUSYKEY Target key name already exists.")
    if (ms := integer(time)) < 0:
        raise CommandError("ERR Invalid TTL value, must be >= 0")
    if not is_dump_payload(payload):
        raise CommandError("ERR DUMP payload version or checksum are wrong")
    try:
        kind, items = read_dump_payload(payload)
    except Corruption, NotSupported:
        raise CommandError("ERR Bad data format") from None

    # 2. Replace the key. A time of 0 means no expiry, and one that has passed only deletes the old key.
    expires_ms = min(call.now_ms + ms, INT_MAX) if ms and b"ABSTTL" not in given else ms
    if 0 < expires_ms < call.now_ms:
        if old:
            call.delete(old)
        return OK
    if old:
        call.remove(old)
    entry = call.replace(key, kind, None)
    add_items(call, entry, items)
    entry.expires_ms = expires_ms
    call.save(entry)
    call.notify("g", b"restore", key)
    return OK


@server_family.on_connection("REPLCONF [option value ...]", "admin")
def replconf(client: Client, *words: bytes) -> Reply:
    if len(words) % 2:
        raise syntax_error()
    for name, value in zip(map(bytes.lower, words[::2]), words[1::2], strict=True):
        if name not in (b"capa", b"rdb-only", b"listening-port", b"ip-address"):
            raise CommandError(f"ERR Unrecognized REPLCONF option: {quoted(name)}")
        # An option may be repeated, as `capa` is. Its values are joined, and cut so that they stay small.
        earlier = client.replication.get(name, b"")[-_REPLCONF_BYTES_MAX:]
        client.replication[name] = earlier + b" " + value[:_REPLCONF_BYTES_MAX].lower()
    return OK


@server_family.on_connection("SYNC", "admin no_multi")
def sync(client: Client) -> Reply:
    """Send a copy of all data, and close the connection. Later writes do not follow."""
    if b"listening-port" in client.replication:
        raise CommandError("ERR NoKV does not support replicas; redis-cli --rdb fetches a copy")

    async def send() -> Reply:
        try:
            with contextlib.suppress(ConnectionError):
                await client.server.send_dump(client)
        finally:
            client.closing = True
        return NO_REPLY

    return Awaited(send)
