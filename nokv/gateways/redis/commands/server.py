"""Commands about the server as a whole, such as INFO, CONFIG, SLOWLOG and SHUTDOWN."""

import dataclasses
import time
from itertools import islice
from typing import Any

from nokv._ext.redis.replies import CommandError, Verbatim
from nokv._ext.redis.text import matches
from nokv.gateways.redis.core.arguments import integer, options, syntax_error
from nokv.gateways.redis.core.call import NO_REPLY, OK, Blocked, Call, Reply
from nokv.gateways.redis.core.client import Client, Later
from nokv.gateways.redis.core.settings import Settings
from nokv.gateways.redis.core.table import Family, quoted, wrong_arity
from nokv.gateways.redis.storage.layout import STRING

family = Family("server")

TIME_AHEAD_US_MAX = 5_000_000
"""TIME keeps rising while its clock is less than this behind its last answer. After a larger step back, it follows."""
_DEFAULT_SECTIONS = {
    "server",
    "clients",
    "memory",
    "persistence",
    "stats",
    "replication",
    "cpu",
    "cluster",
    "keyspace",
    "errorstats",
}


@family.declare("INFO [section ...]")
def info(call: Call, *words: bytes) -> Reply:
    wanted = {quoted(word.lower()) for word in words} or {"default"}
    if wanted & {"all", "everything"}:
        wanted |= {"default", "commandstats"}
    if "default" in wanted:
        wanted |= _DEFAULT_SECTIONS
    counts = enumerate(map(call.counts, call.spaces if "keyspace" in wanted else ()))
    keyspace = {f"db{db}": f"keys={keys},expires={expiring},avg_ttl=0" for db, (keys, expiring) in counts if keys}
    parts = [
        f"# {title}\r\n" + "".join(f"{name}:{value}\r\n" for name, value in fields.items())
        for title, fields in [*call.state.describe(call.quota).items(), ("Keyspace", keyspace)]
        if title.lower() in wanted
    ]
    return Verbatim("\r\n".join(parts).encode())


@family.declare("CONFIG|GET parameter [parameter ...]", "admin noscript later")
def config_get(call: Call, *patterns: bytes) -> Reply:
    shared = _shared_settings(call)

    def show(client: Client) -> Reply:
        shown = dataclasses.replace(client.server.settings, **shared).shown()
        return {name: value for name, value in shown.items() if any(matches(each.lower(), name) for each in patterns)}

    return Later(show)


@family.declare("CONFIG|SET parameter value [parameter value ...]", "admin noscript later may_replicate")
def config_set(call: Call, *words: bytes) -> Reply:
    if len(words) % 2:
        raise syntax_error()

    def changed(settings: Settings) -> Settings:
        for name, value in zip(words[::2], words[1::2], strict=True):
            settings.change(name.lower(), value)
        return settings

    def apply(client: Client) -> Reply:
        client.server.configure(changed(dataclasses.replace(client.server.settings)))
        return OK

    # The unit checks the values and stores those that all gateways share. `apply` runs once, after the commit.
    wanted = changed(Settings(**_shared_settings(call)))
    if call.state.has_peers:
        call.share_limit(wanted.disk_bytes_max, wanted.eviction_policy)
    if wanted.events != call.events:
        call.share_events(wanted.events)
    return Later(apply)


def _shared_settings(call: Call) -> dict[str, Any]:
    """Return the settings that come from the unit, because on a cluster any gateway may have changed them."""
    limit = {"disk_bytes_max": call.quota.bytes_max, "eviction_policy": call.quota.policy}
    return {"events": call.events} | (limit if call.state.has_peers else {})


@family.on_connection("CONFIG|RESETSTAT", "admin")
def resetstat(client: Client) -> Reply:
    client.server.reset_stats()
    return OK


@family.declare("TIME")
def time_(call: Call) -> Reply:
    """Return the clock by which keys expire. Scripts use it to name events, so no two calls get the same value."""
    state, now_us = call.state, call.unit.clock_us()
    if 0 <= state.last_time_us - now_us < TIME_AHEAD_US_MAX:
        now_us = state.last_time_us + 1
    state.last_time_us = now_us
    return b"%d" % (now_us // 1_000_000), b"%d" % (now_us % 1_000_000)


@family.declare("WAIT numreplicas timeout", "noscript later")
def wait(call: Call, replicas: bytes, timeout: bytes) -> Reply:
    """Answer 0, because there are no Redis replicas. A cluster acknowledges a write once a majority has it."""
    count, timeout_ms = integer(replicas), integer(timeout, "timeout is not an integer or out of range")
    if timeout_ms < 0:
        raise CommandError("ERR timeout is negative")
    return Blocked((), STRING, timeout_ms, timeout_reply=0) if count > 0 and call.may_block else 0


@family.on_connection("SLOWLOG|GET [count]", "admin")
def slowlog_get(client: Client, count: bytes = b"10", *more: bytes) -> Reply:
    if more:
        raise wrong_arity("slowlog|get")
    number = integer(count, "count should be greater than or equal to -1", -1)
    return list(islice(client.server.state.slow_log.entries, None if number < 0 else number))


@family.on_connection("SLOWLOG|LEN", "admin")
def slowlog_len(client: Client) -> Reply:
    return len(client.server.state.slow_log.entries)


@family.on_connection("SLOWLOG|RESET", "admin")
def slowlog_reset(client: Client) -> Reply:
    client.server.state.slow_log.entries.clear()
    return OK


@family.on_connection("ROLE")
def role(_client: Client) -> Reply:
    return b"master", 0, []


@family.on_connection("SAVE", "admin no_multi", reply=OK)
@family.on_connection("BGSAVE [SCHEDULE]", "admin", reply="Background saving started")
def save(client: Client, *words: bytes, reply: str) -> Reply:
    """Wait until the log is on disk. Every write is in it already."""
    list(options(words, {b"SCHEDULE": 0}))  # This only checks the syntax.
    client.server.sync()
    client.server.saved_s = int(time.time())
    client.server.state.changes = 0
    return reply


@family.on_connection("LASTSAVE")
def lastsave(client: Client) -> Reply:
    return client.server.saved_s


@family.on_connection("SHUTDOWN [NOSAVE|SAVE] [NOW] [FORCE]", "admin no_multi allow_busy")
def shutdown(client: Client, *words: bytes) -> Reply:
    list(options(words, {b"NOSAVE": 0, b"SAVE": 0, b"NOW": 0, b"FORCE": 0}))
    client.server.request_shutdown()
    client.closing = True
    return NO_REPLY
