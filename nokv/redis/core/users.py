"""The users of ACL, their rules, and the commands that they may not run. Pure.

A user has either all keys or none, and either all channels or none. So its rights are just a set of commands.
The user `default` is not stored. It may do everything, and its password is `requirepass`.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable
from functools import lru_cache

import msgspec
from msgspec.structs import replace

from nokv._ext.redis.keyspace import Keyspace
from nokv._ext.redis.replies import CommandError
from nokv.redis.core.table import Command, every_command, quoted
from nokv.redis.storage.layout import USERS, unpack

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
    """Rules such as +@read and -keys. The last one that covers a command decides."""


_USERS = msgspec.msgpack.Decoder(list[User])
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
    row = keyspace.step.get(USERS)
    return {} if row is None else {user.name: user for user in unpack(_USERS, row)}


def password_hash(password: bytes) -> bytes:
    return hashlib.sha256(password).hexdigest().encode()


def with_rule(user: User, rule: bytes) -> User:
    """Return the user after one rule of ACL SETUSER. Raise CommandError for a rule that cannot be enforced."""
    sign, argument, text = rule[:1], rule[1:], quoted(rule.lower())
    if rule.lower() in _SWITCHES:
        return replace(user, **_SWITCHES[rule.lower()])
    if rule.lower() == b"reset":
        return User(user.name)

    # > and < add and remove a password. # and ! do the same with its digest.
    if sign in (b">", b"<") or (sign in (b"#", b"!") and re.fullmatch(b"[0-9a-f]{64}", argument)):
        digest = password_hash(argument) if sign in b"><" else argument
        others = tuple(each for each in user.passwords if each != digest)
        if sign in b">#":
            return replace(user, needs_password=True, passwords=(*others, digest))
        if digest in user.passwords:
            return replace(user, passwords=others)
        text = text[0]  # The error must not repeat the password.
        problem = "The password you are trying to remove from the user does not exist"
    elif sign in (b"+", b"-"):
        if any(_covers(text[1:], command) for command in every_command()):
            return replace(user, commands=(*(each for each in user.commands if each[1:] != text[1:]), text))
        problem = f"Unknown command or category name in ACL. NoKV has the categories {', '.join(CATEGORIES)}"
    elif sign in (b"~", b"%", b"&", b"("):
        problem = "NoKV supports no patterns other than ~* and &*, and no selectors"
    else:
        problem = "Syntax error"
    raise CommandError(f"ERR Error in ACL SETUSER modifier '{text[:128]}': {problem}")


@lru_cache(maxsize=256)
def denied_commands(user: User) -> dict[str, str]:
    """Return the error for each command that the user may not run. Callers must not change the result."""
    denied = {}
    for command in every_command():
        last = next(rule for rule in reversed(user.commands) if _covers(rule[1:], command))
        if "no_auth" in command.flags:
            continue
        if last[0] == "-":
            denied[command.name] = f"NOPERM this user has no permissions to run the '{command.name}' command"
        elif not user.has_keys and (command.key_places.first or command.numkeys_at or " STREAMS " in command.usage):
            denied[command.name] = "NOPERM this user has no permissions to access one of the keys used as arguments"
        elif not user.has_channels and command.name in (*SUBSCRIBING, "publish", "spublish"):
            denied[command.name] = "NOPERM this user has no permissions to access one of the channels used as arguments"
    return denied


def _covers(name: str, command: Command) -> bool:
    """Return True if a rule's name, which is a category, a command or a subcommand, applies to `command`."""
    if name.startswith("@"):
        return name == "@all" or (name[1:] in CATEGORIES and CATEGORIES[name[1:]](command))
    return name in (command.name, command.name.partition("|")[0])
