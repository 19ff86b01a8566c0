"""A connection and its login: HELLO, AUTH and CLIENT."""

import hmac
import re
import time

from nokv._ext.redis.replies import CommandError, Verbatim
from nokv.gateways.redis.commands.acl import all_users
from nokv.gateways.redis.core.arguments import choice, integer, options, syntax_error
from nokv.gateways.redis.core.call import OK, Reply
from nokv.gateways.redis.core.client import PEER_REQUESTS, Client, Server, everywhere
from nokv.gateways.redis.core.settings import HELLO_VERSION
from nokv.gateways.redis.core.subscriptions import CHANNEL, PATTERN, SHARD
from nokv.gateways.redis.core.table import Family, quoted, wrong_arity
from nokv.gateways.redis.core.users import DEFAULT_USER, denied_commands, password_hash

family = Family("connection")


@family.on_connection("PING [message]", "subscribed")
def ping(client: Client, *words: bytes) -> Reply:
    if len(words) > 1:
        raise wrong_arity("ping")
    if reason := client.server.unready_reason():
        raise CommandError(f"MASTERDOWN {reason}")
    if client.topics and client.output.protocol == 2:  # Such a client takes every reply for a message.
        return b"pong", b"".join(words)
    return words[0] if words else "PONG"


@family.on_connection("ECHO message")
def echo(_client: Client, message: bytes) -> Reply:
    return message


@family.on_connection("QUIT []", "allow_busy no_auth unqueued subscribed")
def quit_(client: Client, *_words: bytes) -> Reply:
    client.closing = True
    return OK


@family.on_connection("RESET", "allow_busy no_auth unqueued subscribed")
def reset(client: Client) -> Reply:
    client.reset()
    return "RESET"


@family.on_connection("AUTH [username] password", "allow_busy no_auth")
def auth(client: Client, *words: bytes) -> Reply:
    password = client.server.settings.password
    if len(words) > 2:
        raise syntax_error()
    if len(words) == 1 and not password:
        raise CommandError(
            "ERR AUTH <password> called without any password configured for the default user. "
            "Are you sure your configuration is correct?"
        )

    # A password without a name is that of the default user.
    user = all_users(client).get(words[0] if len(words) == 2 else DEFAULT_USER)
    digest = password_hash(words[-1])
    matches = user is not None and any(hmac.compare_digest(digest, each) for each in user.passwords)
    if user is None or not user.enabled or (user.needs_password and not matches):
        name = None if user is None else user.name.decode(errors="replace")
        client.server.refused_logins.wrong_password(client.address("peername"), name)
        raise CommandError("WRONGPASS invalid username-password pair or user is disabled.")

    client.parser.logged_in = True
    client.user = user.name
    client.denied = denied_commands(user) | client.denied_by_role
    return OK


@family.on_connection("HELLO [protocol [AUTH username password] [SETNAME name]]", "allow_busy no_auth")
def hello(client: Client, *words: bytes) -> Reply:
    protocol = client.output.protocol
    if words:
        protocol = integer(words[0], "Protocol version is not an integer or out of range")
    if protocol not in (2, 3):
        raise CommandError("NOPROTO unsupported protocol version")
    known = {b"AUTH": 2, b"SETNAME": 1}
    given = dict(options(words[1:], known, lambda word: f"ERR Syntax error in HELLO option '{quoted(word)}'"))
    if b"AUTH" in given:
        auth(client, *given[b"AUTH"])
    if not client.parser.logged_in:
        raise CommandError(
            "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO AUTH <user> <pass> "
            "option can be used to authenticate the client and select the RESP protocol version at the same time"
        )
    if b"SETNAME" in given:
        setname(client, *given[b"SETNAME"])
    client.output.protocol = protocol
    return {
        b"server": b"redis",
        b"version": HELLO_VERSION.encode(),
        b"proto": protocol,
        b"id": client.id,
        b"mode": b"standalone",
        b"role": b"master",
        b"modules": [],
    }


@family.on_connection("CLIENT|ID")
def id_(client: Client) -> Reply:
    return client.id


@family.on_connection("CLIENT|SETNAME name")
def setname(client: Client, name: bytes) -> Reply:
    client.labels["name"] = _label(name, "Client names")
    return OK


@family.on_connection("CLIENT|GETNAME")
def getname(client: Client) -> Reply:
    return client.labels.get("name", "").encode() or None


@family.on_connection("CLIENT|SETINFO LIB-NAME|LIB-VER value")
def setinfo(client: Client, attribute: bytes, value: bytes) -> Reply:
    if (name := quoted(attribute.lower())) not in ("lib-name", "lib-ver"):
        raise CommandError(f"ERR Unrecognized option '{quoted(attribute)}'")
    client.labels[name] = _label(value, name)
    return OK


@family.on_connection("CLIENT|INFO")
def info(client: Client) -> Verbatim:
    now_s = time.monotonic()
    # The letters of Redis for a client that is subscribed, in MULTI, blocked or tracking keys. N stands for none.
    flags = {"P": client.topics, "x": client.queued is not None, "b": client.wait, "t": client.tracking is not None}
    facts = {
        "id": client.id,
        "addr": client.address("peername"),
        "laddr": client.address("sockname"),
        "fd": client.descriptor(),
        "name": "",
        "age": int(now_s - client.began_s),
        "idle": int(now_s - client.heard_s),
        "flags": "".join(letter for letter, is_set in flags.items() if is_set) or "N",
        "db": client.db,
        "sub": len(client.topics.get(CHANNEL, ())),
        "psub": len(client.topics.get(PATTERN, ())),
        "ssub": len(client.topics.get(SHARD, ())),
        "multi": -1 if client.queued is None else len(client.queued),
        "watch": len(client.watched),
        "qbuf": len(client.parser),
        "qbuf-free": 0,
        "obl": len(client.output),
        "oll": 0,
        "omem": client.unsent_bytes(),
        "tot-mem": len(client.parser) + client.unsent_bytes(),
        "events": "rw" if client.unsent_bytes() else "r",
        "cmd": client.last_command.name if client.last_command else "NULL",
        "user": client.user.decode(errors="replace"),
        "resp": client.output.protocol,
        **client.labels,  # A name replaces the empty one above, in its place.
    }
    return Verbatim(" ".join(f"{name}={value}" for name, value in facts.items()).encode() + b"\n")


@family.on_connection("CLIENT|LIST [TYPE NORMAL|PUBSUB] [ID id ...]", "admin")
def list_(client: Client, *words: bytes) -> Reply:
    own = _list(client.server, list(words))
    return everywhere(client, [b"client|list", *words], own, lambda parts: Verbatim(b"".join(parts)))


def _list(server: Server, words: list[bytes]) -> bytes:
    """Return the lines of CLIENT LIST for the clients of this gateway."""
    clients = list(server.clients.values())
    if len(words) > 1 and words[0].upper() == b"ID":
        ids = {integer(word, "Invalid client ID") for word in words[1:]}
        clients = [other for other in clients if other.id in ids]
    else:
        for name, (value,) in options(words, {b"TYPE": 1}):
            clients = [other for other in clients if _fits(other, name, value)]
    return b"".join(map(info, clients))


@family.on_connection("CLIENT|KILL address|filter [value ...]", "admin")
def kill(client: Client, *words: bytes) -> Reply:
    is_old_form = len(words) == 1  # It takes only an address, and answers with OK instead of a count.

    def combine(counts: list[int]) -> Reply:
        if not is_old_form:
            return sum(counts)
        return OK if any(counts) else CommandError("ERR No such client")

    filters = [b"ADDR", words[0], b"SKIPME", b"NO"] if is_old_form else list(words)
    own = _kill(client.server, filters, client)
    # An id or an address names one client. If it was here, the other gateways need not be asked.
    filter_names = {word.upper() for word in filters[::2]}
    if own and {b"ID", b"ADDR"} & filter_names:
        return combine([own])
    return everywhere(client, [b"client|kill", *filters], own, combine)


def _kill(server: Server, words: list[bytes], sender: Client | None = None) -> int:
    """Close the clients of this gateway that fit all filters, and return their number. `sender` gets its reply."""
    given = dict(options(words, dict.fromkeys((b"ID", b"TYPE", b"ADDR", b"LADDR", b"USER", b"SKIPME"), 1)))
    (skip_me,) = given.pop(b"SKIPME", [b"YES"])
    skipped = sender if choice(skip_me, b"NO", b"YES") else None
    clients = [
        other
        for other in server.clients.values()
        if all(_fits(other, name, value) for name, (value,) in given.items()) and other is not skipped
    ]
    for other in clients:
        other.closing = True
        if other is not sender:
            other.drop()
    return len(clients)


@family.on_connection("CLIENT|UNBLOCK id [TIMEOUT|ERROR]", "admin")
def unblock(client: Client, number: bytes, reason: bytes = b"TIMEOUT", *more: bytes) -> Reply:
    if more or reason.upper() not in (b"TIMEOUT", b"ERROR"):
        raise CommandError("ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR")
    own = _unblock(client.server, [number, reason])
    if int(number) in client.server.clients:
        return own
    return everywhere(client, [b"client|unblock", number, reason], own=0, combine=sum)


def _unblock(server: Server, words: list[bytes]) -> int:
    """Run `CLIENT UNBLOCK id reason` at this gateway. Return 1 if that client was blocked here, and otherwise 0."""
    other = server.clients.get(integer(words[0]))
    if other is None or other.wait is None:
        return 0
    if words[1].upper() == b"ERROR":
        other.wait.end(CommandError("UNBLOCKED client unblocked via CLIENT UNBLOCK"))
    else:
        other.wait.end()
    return 1


PEER_REQUESTS.update({b"client|list": _list, b"client|kill": _kill, b"client|unblock": _unblock})


def _label(word: bytes, what: str) -> str:
    """Return a client's name or library as text. Only printable ASCII characters other than the space are allowed."""
    if not re.fullmatch(rb"[!-~]*", word):
        raise CommandError(f"ERR {what} cannot contain spaces, newlines or special characters.")
    return word.decode()


def _fits(client: Client, name: bytes, value: bytes) -> bool:
    """Return True if a client passes one filter of CLIENT LIST or CLIENT KILL."""
    if name == b"ID":
        return client.id == integer(value, "client-id should be greater than 0", low=1)
    if name == b"TYPE":
        if value.lower() not in (b"normal", b"pubsub", b"master", b"replica", b"slave"):
            raise CommandError(f"ERR Unknown client type '{quoted(value)}'")
        return value.lower() == (b"pubsub" if client.topics else b"normal")
    if name == b"USER":
        return value == client.user
    return quoted(value) == client.address("peername" if name == b"ADDR" else "sockname")
