"""The table of commands. Pure.

A command is declared by its usage, such as `GETRANGE key start end`. Its arity, the places of its keys, `COMMAND DOCS`
and the printed list all come from that line. A final `[]` allows more words without naming them.
"""

import itertools
import re
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple, cast

from nokv._ext.redis import dispatch
from nokv._ext.redis.dispatch import CommandCore, find_command
from nokv._ext.redis.replies import CommandError
from nokv._ext.redis.text import to_integer

KEY_WORDS = ("key", "source", "destination", "newkey")

UNSUPPORTED = frozenset(
    b"asking bgrewriteaof cluster debug failover fcall fcall_ro function latency lcs lolwut migrate module monitor"
    b" pfdebug pfselftest psync readonly readwrite replicaof restore-asking slaveof".split()
)
"""The commands of Redis 7.0 that are refused."""
_UNSUPPORTED_SUBCOMMANDS = frozenset(f"client|{name}" for name in ["pause", "reply", "unpause"])
_QUOTED_CHARACTERS_MAX = 128
"""As in Redis, an error repeats this much of an unknown command's name, and of its arguments."""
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
"""The options of SORT and GEORADIUS whose values could be mistaken for STORE, and how many values each takes."""
_indexes = itertools.count()


class KeyPlaces(NamedTuple):
    """The positions of the keys in a request, as COMMAND INFO reports them. All are 0 if no key has a fixed one."""

    first: int
    last: int
    """The position of the last key. If it is negative, it counts from the end of the request."""
    step: int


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
        name, *arguments = _required_words(usage)
        name_words = name.split("|")
        words = name_words + arguments
        self.name = name.lower()
        self.name_words = len(name_words)
        self.usage = usage.replace(name, " ".join(name_words), 1).removesuffix(" []")
        self.group = group
        self.flags = flags
        self.subcommands = {}
        self.index = next(_indexes)
        self.on_connection = on_connection
        """The function takes the client instead of a `Call`, and touches no data."""
        self.arity = -len(words) if "[" in usage else len(words)
        self.key_places = _key_places(usage, words)
        self.numkeys_at = words.index("numkeys") if "numkeys" in words else 0
        """The position of the word that says how many keys follow it, or 0."""
        self.reads = "readonly" in flags
        self.writes = bool(flags & {"write", "may_replicate"})
        self.grows = "write" in flags and self.name not in _NEED_NO_SPACE.split()
        self.direct = not on_connection and not flags & {"blocking", "later"}
        self.scriptable = "noscript" not in flags and ("blocking" not in flags or self.name in _SCRIPTS_MAY_CALL)

    def apply(self, subject: object, words: Sequence[bytes]) -> Any:
        """Run the command. `subject` is a `Call` or a client."""
        assert self.function is not None
        return self.function(subject, *words[self.name_words :])

    def keys(self, words: Sequence[bytes]) -> list[bytes]:
        """Return the keys of a request. Its arity must be right, but its other arguments may be invalid."""
        first, last, step = self.key_places
        stop = None if last == -1 else last + 1
        keys = list(words[first:stop:step]) if first else []
        if self.numkeys_at:
            count = max(to_integer(words[self.numkeys_at]) or 0, 0)
            keys += words[self.numkeys_at + 1 : self.numkeys_at + 1 + count]
        elif " STREAMS " in self.usage:
            # The shortest request ends with `STREAMS key id`. An earlier "streams" is the name of a group or consumer.
            keys += _stream_keys(words, abs(self.arity) - 3)
        elif "[STORE " in self.usage:
            keys += _store_key(words, abs(self.arity))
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

    def declare[F: Callable[..., Any]](
        self, usage: str, flags: str = "", *, access: str = "", shortcut: Any = None, **bound: Any
    ) -> Callable[[F], F]:
        """Return a decorator that declares its function as the command with this `usage`.

        `flags` are separated by spaces. `access` is "readonly", "write", "connection" or empty. `shortcut` is described
        in `Command`. The `bound` arguments are passed to the function in each call.
        """

        def register(function: F) -> F:
            # A script has no connection, so it cannot call a command that needs one.
            on_connection = access == "connection"
            all_flags = frozenset(f"{flags} {'noscript' if on_connection else access}".split())
            command = Command(usage, self._group, all_flags, on_connection=on_connection)
            command.function = partial(function, **bound) if bound else function
            command.shortcut = shortcut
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
                container.arity = -2  # its name, and at least that of a subcommand
            container.subcommands[child.encode()] = command
            if b"help" not in container.subcommands:
                help_ = Command(f"{parent.upper()}|HELP", self._group, frozenset(["noscript"]), on_connection=True)
                help_.function = partial(_help, parent=container)
                container.subcommands[b"help"] = help_


def _help(_client: object, *, parent: Command) -> list[str]:
    return sorted(command.usage for command in parent.subcommands.values())


def _required_words(usage: str) -> list[str]:
    """Return the words of a usage that are not in brackets."""
    while "[" in usage:
        usage = re.sub(r"\[[^][]*\]", "", usage)  # This removes the innermost brackets.
    return usage.split()


def _key_places(usage: str, words: list[str]) -> KeyPlaces:
    """Return the positions of those keys that need no parsing of the request. `words` are the required ones."""
    # The keys after `numkeys` or STREAMS have no fixed positions, so `Command.keys` finds them.
    fixed = list(itertools.takewhile(lambda word: word not in ("numkeys", "STREAMS"), words))
    places = [at for at, word in enumerate(fixed) if word in KEY_WORDS]
    if not places:
        return KeyPlaces(first=0, last=0, step=0)
    if "[key value ...]" in usage:
        return KeyPlaces(first=places[0], last=-1, step=2)
    if "[key ...]" in usage and fixed == words:  # Any number of keys precede the last words, such as a timeout.
        return KeyPlaces(first=places[0], last=places[-1] - len(words), step=1)
    return KeyPlaces(first=places[0], last=places[-1], step=1)


def _stream_keys(words: Sequence[bytes], start: int) -> Sequence[bytes]:
    """Return the keys that follow the first STREAMS from position `start` on. As many ids follow them."""
    for at in range(start, len(words)):
        if words[at].upper() == b"STREAMS":
            keys_and_ids = words[at + 1 :]
            return keys_and_ids[: len(keys_and_ids) // 2]
    return ()


def _store_key(words: Sequence[bytes], at: int) -> list[bytes]:
    """Return the destination of the last STORE or STOREDIST among the options from position `at` on, if any."""
    destination = []
    while at < len(words) - 1:
        option = words[at].upper()
        if option in (b"STORE", b"STOREDIST"):
            destination = [words[at + 1]]
        at += 1 + _STORE_OPTIONS.get(option, 0)
    return destination


def every_command() -> list[Command]:
    """Return all commands and subcommands that can be run."""
    return [each for top in COMMANDS.values() for each in (top, *top.subcommands.values()) if each.function]


def quoted(word: bytes, size: int | None = None) -> str:
    """Return a word of a request as text for an error message. It ends at a zero byte, or after `size` bytes."""
    text, _, _ = word[:size].partition(b"\0")
    return text.decode("latin-1")


def wrong_arity(name: str) -> CommandError:
    return CommandError(f"ERR wrong number of arguments for '{name}' command")


def resolve(words: Sequence[bytes]) -> Command:
    """Return the command of a request. Raise CommandError if it is unknown or has the wrong number of arguments."""
    if (found := find_command(list(words))) is not None:
        return cast(Command, found)

    # The request is refused. The errors have the texts of Redis, except where they name NoKV.
    command = COMMANDS.get(words[0].lower())
    if command is None:
        if words[0].lower() in UNSUPPORTED:
            raise CommandError(f"ERR unknown command '{quoted(words[0])}': NoKV does not support it")
        name, shown = quoted(words[0], _QUOTED_CHARACTERS_MAX), ""
        for word in words[1:]:
            if len(shown) >= _QUOTED_CHARACTERS_MAX:
                break
            shown += f"'{quoted(word, _QUOTED_CHARACTERS_MAX - len(shown))}' "
        raise CommandError(f"ERR unknown command '{name}', with args beginning with: {shown}")
    if command.subcommands and len(words) > 1:
        if words[1].lower() not in command.subcommands:
            name = quoted(words[1], _QUOTED_CHARACTERS_MAX)
            is_refused = f"{command.name}|{name.lower()}" in _UNSUPPORTED_SUBCOMMANDS
            advice = ": NoKV does not support it" if is_refused else f". Try {command.name.upper()} HELP."
            raise CommandError(f"ERR unknown subcommand '{name}'{advice}")
        command = command.subcommands[words[1].lower()]
    raise wrong_arity(command.name)
