"""The users of ACL, their rules, and the commands that they may not run. Pure.

A user has either all keys or none, and either all channels or none. So its rights are just a set of commands.
The user `default` is not stored. It may do everything, and its password is `requirepass`.
"""

import hashlib
import re
from collections.abc import Callable
from functools import lru_cache
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from nokv._ext.redis.keyspace import Keyspace
from nokv._ext.redis.replies import CommandError
from nokv.gateways.redis.core.table import Command, every_command, quoted
from nokv.gateways.redis.storage.layout import USERS, unpack

DEFAULT_USER = b"default"
SUBSCRIBING = frozenset(("subscribe", "psubscribe", "ssubscribe"))
CATEGORIES: dict[str, Callable[[Command], bool]] = {
    "read": lambda command: command.reads,
    "write": lambda command: "write" in command.flags,
    "admin": lambda command: "admin" in command.flags,
    "connection": lambda command: (
        "admin" not in command.flags
        and (command.group == "connection" or command.name.startswith(("select", "command")))
    ),
    "pubsub": lambda command: command.group == "pubsub",
    "scripting": lambda command: command.group == "scripting",
    "transaction": lambda command: command.group == "transactions",
}
_ADMIN_ROLE_COMMANDS = """
    acl|deluser acl|getuser acl|list acl|setuser client|kill config|resetstat config|set shutdown slowlog|reset
"""
DENIED_TO_WRITERS = {
    name: f"NOPERM the '{name}' command needs a certificate with the role admin"
    for name in _ADMIN_ROLE_COMMANDS.split()
}
"""The commands that change the server or show password hashes. The rest of the category `admin` stays open to a
`writer` certificate, because job queues and backups use commands such as CLIENT LIST, CONFIG GET and SYNC."""


class User(msgspec.Struct, array_like=True, frozen=True):
    name: bytes
    enabled: bool = False
    needs_password: bool = True
    passwords: tuple[bytes, ...] = ()
    """The SHA-256 of each, in hexadecimal."""
    has_keys: bool = False
    has_channels: bool = False
    commands: tuple[str, ...] = ("-@all",)
    """Rules such as +@read and -keys. The last one that covers a command decides.

    They are kept as text, the form in which they are stored and listed. `_CommandRule` is the parsed form."""


class _CommandRule(NamedTuple):
    allows: bool
    target: str
    """A category such as `@read`, a command such as `config`, or a subcommand such as `config|get`."""

    @classmethod
    def parse(cls, text: str) -> _CommandRule:
        return cls(allows=text.startswith("+"), target=text[1:])

    def covers(self, command: Command) -> bool:
        if self.target == "@all":
            return True
        if self.target.startswith("@"):
            is_in_category = CATEGORIES.get(self.target.removeprefix("@"))
            return is_in_category is not None and is_in_category(command)
        parent, _, _ = command.name.partition("|")
        return self.target in (command.name, parent)


_USERS = msgspec.msgpack.Decoder(list[User])
# The rules that are fixed words, each with the fields of `User` that it sets.
_SWITCHES: dict[bytes, dict[str, object]] = {
    b"on": {"enabled": True},
    b"off": {"enabled": False},
    b"nopass": {"needs_password": False, "passwords": ()},
    b"resetpass": {"needs_password": True, "passwords": ()},
    **{word: {"has_keys": word != b"resetkeys"} for word in (b"~*", b"%rw~*", b"allkeys", b"resetkeys")},
    **{word: {"has_channels": word != b"resetchannels"} for word in (b"&*", b"allchannels", b"resetchannels")},
    **{word: {"commands": ("+@all",)} for word in (b"+@all", b"allcommands")},
    **{word: {"commands": ("-@all",)} for word in (b"-@all", b"nocommands")},
    **{word: {} for word in (b"sanitize-payload", b"skip-sanitize-payload", b"clearselectors")},
}


def stored_users(keyspace: Keyspace) -> dict[bytes, User]:
    row = keyspace.unit.get(USERS)
    return {} if row is None else {user.name: user for user in unpack(_USERS, row)}


def password_hash(password: bytes) -> bytes:
    return hashlib.sha256(password).hexdigest().encode()


def with_rule(user: User, rule: bytes) -> User:
    """Return the user after one rule of ACL SETUSER. Raise CommandError for a rule that cannot be enforced."""
    lowered = rule.lower()
    if lowered in _SWITCHES:
        return replace(user, **_SWITCHES[lowered])
    if lowered == b"reset":
        return User(user.name)
    sign, argument = rule[:1], rule[1:]
    if sign in (b">", b"<"):
        return _with_password_rule(user, sign, password_hash(argument))
    if sign in (b"#", b"!") and re.fullmatch(b"[0-9a-f]{64}", argument):
        return _with_password_rule(user, sign, argument)
    if sign in (b"+", b"-"):
        return _with_command_rule(user, quoted(lowered))
    if sign in (b"~", b"%", b"&", b"("):
        raise _rule_error(quoted(lowered), "NoKV supports no patterns other than ~* and &*, and no selectors")
    raise _rule_error(quoted(lowered), "Syntax error")


def _with_password_rule(user: User, sign: bytes, digest: bytes) -> User:
    """Add the password with this digest for the signs > and #, and remove it for < and !."""
    others = tuple(each for each in user.passwords if each != digest)
    if sign in (b">", b"#"):
        return replace(user, needs_password=True, passwords=(*others, digest))
    if digest not in user.passwords:
        # The error shows only the sign, because it must not repeat the password.
        raise _rule_error(sign.decode(), "The password you are trying to remove from the user does not exist")
    return replace(user, passwords=others)


def _with_command_rule(user: User, text: str) -> User:
    """Append a rule such as +@read. It replaces an earlier rule for the same target."""
    rule = _CommandRule.parse(text)
    if not any(rule.covers(command) for command in every_command()):
        problem = f"Unknown command or category name in ACL. NoKV has the categories {', '.join(CATEGORIES)}"
        raise _rule_error(text, problem)
    others = (each for each in user.commands if _CommandRule.parse(each).target != rule.target)
    return replace(user, commands=(*others, text))


def _rule_error(text: str, problem: str) -> CommandError:
    return CommandError(f"ERR Error in ACL SETUSER modifier '{text[:128]}': {problem}")


@lru_cache(maxsize=256)
def denied_commands(user: User) -> dict[str, str]:
    """Return the error for each command that the user may not run. Callers must not change the result."""
    rules = [_CommandRule.parse(text) for text in user.commands]
    denied = {}
    for command in every_command():
        if "no_auth" in command.flags:
            continue
        if not _is_allowed(command, rules):
            denied[command.name] = f"NOPERM this user has no permissions to run the '{command.name}' command"
        elif not user.has_keys and _takes_keys(command):
            denied[command.name] = "NOPERM this user has no permissions to access one of the keys used as arguments"
        elif not user.has_channels and command.name in (*SUBSCRIBING, "publish", "spublish"):
            denied[command.name] = "NOPERM this user has no permissions to access one of the channels used as arguments"
    return denied


def _is_allowed(command: Command, rules: list[_CommandRule]) -> bool:
    """Return the decision of the last rule that covers `command`, or False if none does."""
    for rule in reversed(rules):
        if rule.covers(command):
            return rule.allows
    return False


def _takes_keys(command: Command) -> bool:
    """Return True if the command has keys: at fixed positions, after a count, or after the word STREAMS as in XREAD."""
    return bool(command.key_places.first or command.numkeys_at or " STREAMS " in command.usage)
