"""ACL. The users are stored with the data, so they hold at all gateways and after a restart."""

from collections.abc import Iterable
from functools import reduce

from nokv._ext.redis.replies import CommandError, Members
from nokv.gateways.redis.core.call import OK, Call, Reply
from nokv.gateways.redis.core.client import Awaited, Client, Later
from nokv.gateways.redis.core.table import Family, every_command, quoted
from nokv.gateways.redis.core.users import CATEGORIES, DEFAULT_USER, User, password_hash, stored_users, with_rule
from nokv.gateways.redis.storage.layout import USERS, pack

family = Family("server")

USERS_BYTES_MAX = 1 << 20
_CHANGES = "admin noscript no_multi later may_replicate"  # the flags of the commands that change users


@family.declare("ACL|SETUSER username [rule ...]", _CHANGES)
def setuser(call: Call, name: bytes, *rules: bytes) -> Reply:
    if name == DEFAULT_USER:
        raise CommandError("ERR the user 'default' may do everything: protect it with requirepass")
    is_one_word = name.split() == [name]
    if not is_one_word or b"\0" in name:
        raise CommandError("ERR Usernames can't contain spaces or null characters")
    users = stored_users(call)
    users[name] = reduce(with_rule, rules, users.get(name, User(name)))
    return _store(call, users.values(), OK)


@family.declare("ACL|DELUSER username [username ...]", _CHANGES)
def deluser(call: Call, *names: bytes) -> Reply:
    if DEFAULT_USER in names:
        raise CommandError("ERR The 'default' user cannot be removed")
    users = stored_users(call)
    remaining = (user for user in users.values() if user.name not in names)
    return _store(call, remaining, reply=len(users.keys() & names))


def _store(call: Call, users: Iterable[User], reply: Reply) -> Reply:
    """Store all users. The client gets `reply` once the other gateways have been told to load them."""
    if len(row := pack(list(users))) > USERS_BYTES_MAX:
        raise CommandError("ERR all users together may take at most 1 MiB")
    call.unit.put(USERS, row)

    def spread(client: Client) -> Reply:
        async def run() -> Reply:
            await client.server.spread_users()
            return reply

        return Awaited(run)

    return Later(spread)


@family.on_connection("ACL|WHOAMI")
def whoami(client: Client) -> Reply:
    return client.user


@family.on_connection("ACL|CAT [category]")
def categories(_client: Client, *words: bytes) -> Reply:
    if not words:
        return [name.encode() for name in CATEGORIES]
    if len(words) > 1 or (covers := CATEGORIES.get(quoted(words[0].lower()))) is None:
        raise CommandError(f"ERR Unknown category '{quoted(words[0], 128)}'")
    return [command.name.encode() for command in every_command() if covers(command)]


@family.on_connection("ACL|USERS", "admin")
def names(client: Client) -> Reply:
    return sorted(all_users(client))


@family.on_connection("ACL|LIST", "admin")
def list_(client: Client) -> Reply:
    def line(user: User) -> bytes:
        secrets = [b"#" + each for each in user.passwords]
        channels = b"&*" if user.has_channels else b"resetchannels"
        access = [b"~*", channels] if user.has_keys else [channels]
        return b" ".join([b"user", user.name, *_flags(user), *secrets, *access, " ".join(user.commands).encode()])

    return [line(user) for _, user in sorted(all_users(client).items())]


@family.on_connection("ACL|GETUSER username", "admin")
def getuser(client: Client, name: bytes) -> Reply:
    if (user := all_users(client).get(name)) is None:
        return None
    return {
        b"flags": Members(_flags(user)),
        b"passwords": list(user.passwords),
        b"commands": " ".join(user.commands).encode(),
        b"keys": b"~*" if user.has_keys else b"",
        b"channels": b"&*" if user.has_channels else b"",
        b"selectors": [],
    }


def all_users(client: Client) -> dict[bytes, User]:
    """Return the stored users and the default one, who may do everything and has the password of `requirepass`."""
    password = client.server.settings.password
    passwords = (password_hash(password),) if password else ()
    default = User(
        DEFAULT_USER,
        enabled=True,
        needs_password=bool(password),
        passwords=passwords,
        has_keys=True,
        has_channels=True,
        commands=("+@all",),
    )
    return client.server.users | {DEFAULT_USER: default}


def _flags(user: User) -> list[bytes]:
    return [b"on" if user.enabled else b"off"] + ([] if user.needs_password else [b"nopass"])
