"""Finds, stores and runs scripts. `sandbox.lua` defines what they can reach.

On a cluster, scripts are stored in rows, so that EVALSHA works at every gateway. SCRIPT FLUSH starts a new generation
of these rows. A script runs within one *unit* of work, an atomic group of reads and writes. On a cluster the unit may
first be a *dry run*, which finds out which rows to fetch and is then repeated.
"""

import hashlib
import logging
import time
from importlib.resources import files

from nokv._ext.redis.dispatch import COMMANDS, NeedsThread
from nokv._ext.redis.lua import LuaState, Script
from nokv._ext.redis.replies import CommandError, LimitError
from nokv.gateways.redis.core.call import LATE_COMMIT_MS, Call, Reply
from nokv.gateways.redis.core.table import resolve
from nokv.gateways.redis.storage.layout import ID_BYTES, SCRIPT_GENERATION, SCRIPTS

logger = logging.getLogger("nokv.redis")

MEMORY_BYTES_MAX = 512 << 20
LOOP_US_MAX = 100_000
"""A unit with a script that takes longer is run again on a thread, so that SCRIPT KILL can be served."""
_SHA1HEX, _LOG = 3, 4  # the kinds of host calls in lua_library.h
_LOG_LEVELS = {b"0": logging.DEBUG, b"1": logging.DEBUG, b"2": logging.INFO, b"3": logging.WARNING}


class Interpreter(LuaState):
    """A Lua interpreter with the time limits of a gateway, and the less common functions of the table `redis`."""

    def __init__(self) -> None:
        try:
            from lupa import lua51
        except ModuleNotFoundError as error:
            hint = "in a clone of NoKV, run: pip install '.[redis]'"
            raise CommandError(f"ERR scripts need the package {error.name}; {hint}") from None
        super().__init__(lua51.__file__, files(__package__).joinpath("sandbox.lua").read_bytes(), MEMORY_BYTES_MAX)

    def check_time(self) -> None:
        """Raise if the script must stop. Its limit counts processor time, so waiting for rows does not use it up."""
        call: Call = self.call
        self.began_s = self.began_s or time.thread_time()
        spent_s = time.thread_time() - self.began_s
        self.is_slow = spent_s * 1e6 > LOOP_US_MAX / 2  # Its next run then begins on a thread.
        if self.killed:
            raise LimitError("ERR Script killed by user with SCRIPT KILL, and undone")
        if spent_s * 1000 > call.state.settings.script_ms_max:
            raise LimitError("ERR the script ran longer than lua-time-limit, and was undone")
        if not call.on_thread and call.unit.clock_us() - call.unit.now_us > LOOP_US_MAX:
            raise NeedsThread

    def call_other(self, kind: int, words: list[bytes]) -> Reply:
        """Answer `redis.sha1hex`, `redis.log`, or a `redis.call` that the compiled code has not run."""
        if kind == _SHA1HEX:
            return digest_of(words[0]) if len(words) == 1 else CommandError("ERR wrong number of arguments")
        if kind == _LOG:
            if len(words) < 2 or words[0] not in _LOG_LEVELS:
                return CommandError("ERR redis.log() requires a level and a message.")
            if not self.call.lacks_rows():  # A dry run is repeated, and would log twice.
                logger.log(_LOG_LEVELS[words[0]], "script: %r", b" ".join(words[1:]))
            return None

        # Except for PING and ECHO, such a command is refused. Find the error that Redis would give.
        if not words:
            return CommandError("ERR Please specify at least one argument for this redis lib call")
        if words[0].lower() not in COMMANDS:
            return CommandError("ERR Unknown Redis command called from script")
        try:
            command = resolve(words)
        except CommandError:
            return CommandError("ERR Wrong number of args calling Redis command from script")
        if command.name in ("ping", "echo"):
            return words[1] if len(words) > 1 else "PONG"
        return CommandError("ERR This Redis command is not allowed from script")


def digest_of(source: bytes) -> bytes:
    return hashlib.sha1(source, usedforsecurity=False).hexdigest().encode()


def run(call: Call, script: Script, keys: tuple[bytes, ...], words: tuple[bytes, ...], *, read_only: bool) -> Reply:
    """Run a script with `keys` as its KEYS and `words` as its ARGV, and return its reply."""
    return call.state.scripts.run(_take_interpreter(call), call, script, keys, words, read_only)


def _take_interpreter(call: Call) -> LuaState:
    try:
        return call.state.scripts.idle.pop()
    except IndexError:  # a slow script on another thread may have the first one
        return Interpreter()


def load(call: Call, source: bytes, *, permanent: bool) -> Script:
    """Compile a script and make it known by its digest. Raise CommandError for a syntax error.

    On a cluster, a script that is not `permanent` shares its row with others, so that EVAL cannot fill the store."""
    script = _remember(call, digest_of(source), source)
    if call.state.has_peers and (permanent or script.generation != _generation(call)):
        own_row, shared_row = _rows(call, script.digest)
        row = own_row if permanent else shared_row
        if call.unit.get(row) != source:
            call.unit.put(row, source)
        _note_stored(call, script, row)
    return script


def find(call: Call, digest: bytes) -> Script | None:
    """Return the script with this digest, or None. On a cluster, a script in memory may have been flushed since."""
    script = call.state.scripts.get(digest)
    if script is not None and (not call.state.has_peers or script.generation == _generation(call)):
        return _remember(call, digest, script.source)
    rows = _rows(call, digest) if call.state.has_peers else []
    for row, source in zip(rows, call.unit.get_many(rows), strict=True):
        if source is not None and digest_of(source) == digest:
            script = _remember(call, digest, source)
            _note_stored(call, script, row)
            return script
    return None


def flush(call: Call) -> None:
    """Forget all scripts. On a cluster this applies to all gateways."""
    call.state.scripts.clear()
    if call.state.has_peers:
        call.discard(SCRIPTS + _generation(call), LATE_COMMIT_MS)
        call.unit.put(SCRIPT_GENERATION, call.state.new_id())


def _remember(call: Call, digest: bytes, source: bytes) -> Script:
    """Return the script from memory, or compile it and keep it there."""
    scripts = call.state.scripts
    if (script := scripts.get(digest)) is None:
        script, interpreter = Script(digest, source), _take_interpreter(call)
        try:
            interpreter.compile(script)
        finally:
            scripts.idle.append(interpreter)
    scripts.remember(script)
    return script


def _generation(call: Call) -> bytes:
    """Return the id that the last SCRIPT FLUSH has stored, or zeros if there was none."""
    return call.unit.get(SCRIPT_GENERATION) or bytes(ID_BYTES)


def _rows(call: Call, digest: bytes) -> list[bytes]:
    """Return the script's own row, and the one of 4,096 rows in which EVAL stores it."""
    prefix = SCRIPTS + _generation(call)
    # The tags stand for LOAD and EVAL. The first three hexadecimal digits of the digest choose the shared row.
    return [prefix + b"l" + digest, prefix + b"e" + digest[:3]]


def _note_stored(call: Call, script: Script, row: bytes) -> None:
    """Note that `row` holds the script in the present generation, so that later calls need not read that row."""
    if row not in call.unit.writes:  # the unit's own write may never be committed
        script.generation = _generation(call)
