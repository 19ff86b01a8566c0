"""EVAL and SCRIPT. `nokv/gateways/redis/lua` runs the scripts. Pure.

On a cluster these commands count as writes, because it is not known beforehand whether a script writes.
"""

from nokv._ext.redis.lua import eval_shortcut, evalsha_shortcut
from nokv._ext.redis.replies import CommandError
from nokv.gateways.redis.core.arguments import integer
from nokv.gateways.redis.core.call import OK, Call, Reply
from nokv.gateways.redis.core.client import PEER_REQUESTS, Client, Server, everywhere
from nokv.gateways.redis.core.table import Family
from nokv.gateways.redis.lua import runtime

family = Family("scripting")

_FLAGS = "noscript may_replicate"
_ARGUMENTS = "numkeys [key ...] [arg ...]"


@family.declare(f"EVAL script {_ARGUMENTS}", _FLAGS, shortcut=eval_shortcut)
@family.declare(f"EVAL_RO script {_ARGUMENTS}", _FLAGS, read_only=True)
@family.declare(f"EVALSHA sha1 {_ARGUMENTS}", _FLAGS, by_digest=True, shortcut=evalsha_shortcut)
@family.declare(f"EVALSHA_RO sha1 {_ARGUMENTS}", _FLAGS, by_digest=True, read_only=True)
def eval_(
    call: Call, text: bytes, keys: bytes, *words: bytes, by_digest: bool = False, read_only: bool = False
) -> Reply:
    """Run a script. `text` is its source or, `by_digest`, its SHA-1. `keys` says how many of the `words` are keys."""
    if (number := integer(keys)) > len(words):
        raise CommandError("ERR Number of keys can't be greater than number of args")
    if number < 0:
        raise CommandError("ERR Number of keys can't be negative")
    script = runtime.find(call, text.lower()) if by_digest else runtime.load(call, text, permanent=False)
    if script is None:
        raise CommandError("NOSCRIPT No matching script. Please use EVAL.")
    return runtime.run(call, script, words[:number], words[number:], read_only=read_only)


@family.declare("SCRIPT|LOAD script", _FLAGS)
def load(call: Call, source: bytes) -> Reply:
    return runtime.load(call, source, permanent=True).digest


@family.declare("SCRIPT|EXISTS sha1 [sha1 ...]", _FLAGS)
def exists(call: Call, *digests: bytes) -> Reply:
    return [runtime.find(call, digest.lower()) is not None for digest in digests]


@family.declare("SCRIPT|FLUSH [ASYNC|SYNC]", _FLAGS)
def flush(call: Call, mode: bytes = b"SYNC", *more: bytes) -> Reply:
    if more or mode.upper() not in (b"ASYNC", b"SYNC"):
        raise CommandError("ERR SCRIPT FLUSH only support SYNC|ASYNC option")
    runtime.flush(call)
    return OK


@family.on_connection("SCRIPT|KILL", "allow_busy")
def kill(client: Client) -> Reply:
    """Unlike in Redis, this also stops a script that has written, because its writes can be undone."""

    def combine(counts: list[int]) -> Reply:
        return OK if any(counts) else CommandError("NOTBUSY No scripts in execution right now.")

    killed_here = _kill(client.server, [])
    if killed_here:
        return OK
    return everywhere(client, [b"script|kill"], own=0, combine=combine)


def _kill(server: Server, _words: list[bytes]) -> int:
    """Tell the scripts that run at this gateway to stop, and return their number."""
    running = list(server.state.scripts.running)
    for script in running:
        script.killed = True
    return len(running)


PEER_REQUESTS[b"script|kill"] = _kill
