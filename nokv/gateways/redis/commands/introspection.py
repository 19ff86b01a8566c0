"""COMMAND: what the table says about the commands. Pure."""

import re
from collections.abc import Iterator

from nokv._ext.redis.replies import CommandError, Members
from nokv._ext.redis.text import matches
from nokv.gateways.redis.core.arguments import choice, options
from nokv.gateways.redis.core.call import Reply
from nokv.gateways.redis.core.table import COMMANDS, KEY_WORDS, Command, Family, every_command, resolve

family = Family("server")

_SHOWN_FLAGS = ("write", "readonly", "admin", "pubsub", "noscript", "blocking", "no_auth", "no_multi")
_CATEGORIES = {"generic": "keyspace", "sorted-set": "sortedset", "transactions": "transaction", "server": "admin"}


@family.on_connection("COMMAND|INFO [name ...]")
@family.on_connection("COMMAND []")
def info(_client: object, *names: bytes) -> Reply:
    return [_info(command) if command else None for command in map(_named, names or COMMANDS)]


@family.on_connection("COMMAND|COUNT")
def count(_client: object) -> Reply:
    return len(COMMANDS)


@family.on_connection("COMMAND|LIST [FILTERBY PATTERN pattern]")
def list_(_client: object, *words: bytes) -> Reply:
    names = sorted({*COMMANDS, *(command.name.encode() for command in every_command())})
    for _, (kind, pattern) in options(words, {b"FILTERBY": 2}):
        choice(kind, b"PATTERN")  # This refuses any other filter.
        names = [name for name in names if matches(pattern.lower(), name)]
    return names


@family.on_connection("COMMAND|DOCS [name ...]")
def docs(_client: object, *names: bytes) -> Reply:
    return {command.name.encode(): _docs(command) for command in map(_named, names or COMMANDS) if command}


@family.on_connection("COMMAND|GETKEYS command arg [arg ...]")
def getkeys(_client: object, *words: bytes) -> Reply:
    if words[0].lower() not in COMMANDS:
        raise CommandError("ERR Invalid command specified")
    if not (keys := resolve(words).keys(words)):
        raise CommandError("ERR The command has no key arguments")
    return keys


def _named(name: bytes) -> Command | None:
    """Return the command with this name, or None. The name of a subcommand is like `config|get`."""
    parent, _, child = name.lower().partition(b"|")
    command = COMMANDS.get(parent)
    return command.subcommands.get(child) if command and child else command


def _info(command: Command) -> Reply:
    """Return the entry of COMMAND INFO for a command."""
    flags = Members(flag for flag in _SHOWN_FLAGS if flag in command.flags)
    # The keys of these commands have no fixed positions.
    if command.numkeys_at or " STREAMS " in command.usage or "[STORE " in command.usage:
        flags.append("movablekeys")
    categories = Members([f"@{_CATEGORIES.get(command.group, command.group)}"])
    children = [_info(child) for child in command.subcommands.values()]
    # The two empty sets are the tips and the key specifications of Redis 7.
    return command.name.encode(), command.arity, flags, *command.key_places, categories, Members(), Members(), children


def _docs(command: Command) -> Reply:
    """Return the entry of COMMAND DOCS for a command."""
    doc: dict[bytes, Reply] = {b"summary": command.usage.encode(), b"since": b"7.0.0", b"group": command.group.encode()}
    words = re.findall(r"[][]|[^][\s]+", command.usage)  # Each bracket counts as a word.
    if arguments := _arguments(iter(words[command.name_words :])):
        doc[b"arguments"] = arguments
    if command.subcommands:
        doc[b"subcommands"] = {child.name.encode(): _docs(child) for child in command.subcommands.values()}
    return doc


def _arguments(words: Iterator[str]) -> list[Reply]:
    """Convert the words of a usage up to the next `]` into the form from which redis-cli makes its hints."""
    found: list[Reply] = []
    while (word := next(words, "]")) != "]":
        if word == "[":
            inner = _arguments(words)
            optional = Members(["optional"])
            first = inner[0]  # An optional block is named after its first argument.
            found.append({b"name": first[b"name"], b"type": b"block", b"flags": optional, b"arguments": inner})
        elif word.isalpha() and word.isupper():
            found.append({b"name": word.lower().encode(), b"type": b"pure-token", b"token": word.encode()})
        else:
            found.append({b"name": word.encode(), b"type": b"key" if word in KEY_WORDS else b"string"})
    return found
