"""The table of commands. Pure.

A command is declared by its usage, such as `GETRANGE key start end`. Its arity, the places of its keys, `COMMAND DOCS`
and the printed list all come from that line. A final `[]` allows more words without naming them.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, TypeVar, cast

from nokv._ext.redis import dispatch
from nokv._ext.redis.dispatch import CommandCore, find_command
from nokv._ext.redis.replies import CommandError
from nokv._ext.redis.text import to_integer

_F = TypeVar("_F", bound=Callable[..., Any])
KEY_WORDS = ("key", "source", "destination", "newkey")

UNSUPPORTED = frozenset(
    b"asking bgrewriteaof cluster debug failover fcall fcall_ro function latency lcs lolwut migrate module monitor"
    b" pfdebug pfselftest psync readonly readwrite replicaof restore-asking slaveof".split()
)
"""The commands of Redis 7.0 that are refused."""
_UNSUPPORTED_SUBCOMMANDS = frozenset(f"client|{name}" for name in ["pause", "reply", "unpause"])
_NEED_NO_SPACE = """
    blmpop blpop brpop bzmpop bzpopmax bzpopmin del expire expireat flushall flushdb getdel getex hdel hexpire hexpireat
    hgetdel hgetex hpersist hpexpire hpexpireat lmpop lpop lrem ltrim persist pexpire pexpireat rename renamenx rpop
    smove spop srem swapdb unlink xack xautoclaim xclaim xdel xgroup|delconsumer xgroup|destroy xgroup|setid xreadgroup
    xtrim zmpop zpopmax zpopmin zrem zremrangebylex zremrangebyrank zremrangebyscore
"""
"""The writes that are still allowed at `maxmemory` and on a full disk."""
_SCRIPTS_MAY_CALL = "blmpop", "bzmpop", "xread", "xreadgroup"
"""The blocking commands that Redis 7.0 allows in a script, where they do not wait."""
_STORE_OPTIONS = {b"BY": 1, b"GET": 1, b"LIMIT": 2, b"STORE": 1, b"STOREDIST": 1}
_indexes = itertools.count()


class Command(CommandCore):
    """One command or subcommand. These attributes are in the compiled base class:

    name        lower case; a subcommand is `config|get`
    function    takes a `Call` and the arguments; None for a command that only has subcommands
    shortcut    None, or a compiled function that is tried first and returns NotImplemented for less common forms
    arity       the number of words with the name; negative if there may be more
    grows       it may need more space
    direct      the fast path may run it
    """

    subcommands: dict[bytes, Command]

    def __init__(self, usage: str, group: str, flags: frozenset[str], *, on_connection: bool = False) -> None:
        name, *required = _required(usage)
        words = [*name.split("|"), *required]
        self.name, self.name_words = name.lower(), len(words) - len(required)
        self.usage = usage.replace("|", " ", self.name_words - 1).removesuffix(" []")
        self.group, self.flags, self.subcommands, self.index = group, flags, {}, next(_indexes)
        self.on_connection = on_connection
        """The function takes the client instead of a `Call`, and touches no data."""
        self.arity = -len(words) if "[" in usage else len(words)
        self.key_places = _key_places(usage, words)
        """The positions of the first and the last key, and the step."""
        self.numkeys_at = words.index("numkeys") if "numkeys" in words else 0
        self.reads, self.writes = "readonly" in flags, bool(flags & {"write", "may_replicate"})
        self.grows = "write" in flags and self.name not in _NEED_NO_SPACE.split()
        self.direct = not on_connection and not flags & {"blocking", "later"}
        self.scriptable = "noscript" not in flags and ("blocking" not in flags or self.name in _SCRIPTS_MAY_CALL)

    def apply(self, subject: object, words: Sequence[bytes]) -> Any:
        """Run the command. `subject` is a `Call` or a client."""
        assert self.function is not None
        return self.function(subject, *words[self.name_words :])

    def keys(self, words: Sequence[bytes]) -> list[bytes]:
        first, last, step = self.key_places
        keys = list(words[first : last + 1 or None : step]) if first else []
        if at := self.numkeys_at:
            keys += words[at + 1 : at + 1 + max(to_integer(words[at]) or 0, 0)]
        elif " STREAMS " in self.usage:
            places = range(-self.arity - 3, len(words))  # a group or a consumer may be named "streams"
            rest = next((words[at + 1 :] for at in places if words[at].upper() == b"STREAMS"), ())
            keys += rest[: len(rest) // 2]
        elif "[STORE " in self.usage:
            at, stored = -self.arity, list[bytes]()
            while at < len(words) - 1:
                stored = [words[at + 1]] if words[at].upper() in (b"STORE", b"STOREDIST") else stored
                at += 1 + _STORE_OPTIONS.get(words[at].upper(), 0)
            keys += stored
        return keys


COMMANDS = cast("dict[bytes, Command]", dispatch.COMMANDS)


class Family:
    """Decorators that declare the commands of one group. Keyword arguments are passed on to the function."""

    def __init__(self, group: str) -> None:
        self._group = group
        self._commands: list[Command] = []
        self.reads = partial(self.declare, access="readonly")
        self.writes = partial(self.declare, access="write")
        self.on_connection = partial(self.declare, access="connection")

    def declare(
        self, usage: str, flags: str = "", *, access: str = "", shortcut: Any = None, **bound: Any
    ) -> Callable[[_F], _F]:
        def register(function: _F) -> _F:
            all_flags = frozenset([*flags.split(), *access.replace("connection", "noscript").split()])
            command = Command(usage, self._group, all_flags, on_connection=access == "connection")
            command.function, command.shortcut = partial(function, **bound) if bound else function, shortcut
            self._commands.append(command)
            return function

        return register

    def install(self) -> None:
        """Add the declared commands to `COMMANDS`. A command with subcommands also gets HELP."""
        for command in self._commands:
            parent, _, child = command.name.partition("|")
            if not child:
                COMMANDS[parent.encode()] = command
                continue
            if (container := COMMANDS.get(parent.encode())) is None:
                container = COMMANDS[parent.encode()] = Command(parent.upper(), self._group, frozenset())
                container.arity = -2
            container.subcommands[child.encode()] = command
            if b"help" not in container.subcommands:
                help_ = Command(f"{parent.upper()}|HELP", self._group, frozenset(["noscript"]), on_connection=True)
                help_.function, container.subcommands[b"help"] = partial(_help, parent=container), help_


def _help(_client: object, *, parent: Command) -> list[str]:
    return sorted(command.usage for command in parent.subcommands.values())


def _required(usage: str) -> list[str]:
    while "[" in usage:
        usage = re.sub(r"\[[^][]*\]", "", usage)
    return usage.split()


def _key_places(usage: str, words: list[str]) -> tuple[int, int, int]:
    fixed = next((words[:at] for at, word in enumerate(words) if word in ("numkeys", "STREAMS")), words)
    places = [at for at, word in enumerate(fixed) if word in KEY_WORDS]
    if not places:
        return 0, 0, 0
    if "[key value ...]" in usage:
        return places[0], -1, 2
    return places[0], places[-1] - len(words) if "[key ...]" in usage and fixed is words else places[-1], 1


def every_command() -> list[Command]:
    """Return all commands and subcommands that can be run."""
    return [each for top in COMMANDS.values() for each in (top, *top.subcommands.values()) if each.function]


def quoted(word: bytes, size: int | None = None) -> str:
    """Return a word of a request as text for an error message."""
    return word[:size].partition(b"\0")[0].decode("latin-1")


def wrong_arity(name: str) -> CommandError:
    return CommandError(f"ERR wrong number of arguments for '{name}' command")


def resolve(words: Sequence[bytes]) -> Command:
    """Return the command of a request. Raise CommandError if it is unknown or has the wrong number of arguments."""
    if (found := find_command(list(words))) is not None:
        return cast(Command, found)
    command = COMMANDS.get(words[0].lower())
    if command is None:
        if words[0].lower() in UNSUPPORTED:
            raise CommandError(f"ERR unknown command '{quoted(words[0])}': NoKV does not support it")
        shown = ""
        for word in words[1:64]:
            if len(shown) < 128:
                shown += f"'{quoted(word, 128 - len(shown))}' "
        raise CommandError(f"ERR unknown command '{quoted(words[0], 128)}', with args beginning with: {shown}")
    if command.subcommands and len(words) > 1:
        if words[1].lower() not in command.subcommands:
            is_refused = f"{command.name}|{quoted(words[1].lower(), 128)}" in _UNSUPPORTED_SUBCOMMANDS
            advice = ": NoKV does not support it" if is_refused else f". Try {command.name.upper()} HELP."
            raise CommandError(f"ERR unknown subcommand '{quoted(words[1], 128)}'{advice}")
        command = command.subcommands[words[1].lower()]
    raise wrong_arity(command.name)
