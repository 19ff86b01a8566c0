"""The contents of a Raft entry: the commands that one member received in one event-loop iteration.

docs/internals/formats/etcd_store.md has the encoding.
"""

from collections.abc import Callable
from enum import IntEnum
from functools import cache
from typing import Any, NamedTuple

import msgspec

from nokv.errors import Corruption, NotSupported

FORMAT = 1
_VERSION = bytes([FORMAT])
_encode = msgspec.msgpack.Encoder().encode


class Op(IntEnum):
    """The kinds of command. The numbers are stored and must never change.

    The first three carry etcd's request unchanged, and the others carry encoded `arguments`.
    """

    PUT = 1
    DELETE = 2
    TXN = 3
    COMPACT = 4
    GRANT = 5
    REVOKE = 6
    RENEW = 7
    EXPIRE = 8
    AUTHENTICATE = 9

    FOUND = 20
    PUBLISH = 21
    JOIN = 22
    ADD_MEMBER = 23
    REMOVE_MEMBER = 24
    MOVE_MEMBER = 25
    PROMOTE_MEMBER = 26
    ALARM = 27

    ENABLE_AUTH = 40
    DISABLE_AUTH = 41
    ADD_USER = 42
    DELETE_USER = 43
    SET_PASSWORD = 44
    GRANT_ROLE = 45
    REVOKE_ROLE = 46
    ADD_ROLE = 47
    DELETE_ROLE = 48
    GRANT_PERMISSION = 49
    REVOKE_PERMISSION = 50


Command = tuple[Op, str, bytes]
"""The operation, the requesting user and the encoded request."""


class Proposal(NamedTuple):
    """A batch of commands from one member.

    `session` identifies one run of the proposing process, and `sequence` increases within it. A proposal takes effect
    only in the term for which it was made, and only if no later one of its session was applied first. A duplicate
    therefore has no effect, and the proposer can tell when it is safe to propose the commands again.
    """

    session: int
    sequence: int
    term: int
    commands: list[Command]


def encode(value: object) -> bytes:
    """Encode `value` as a format version byte followed by MessagePack."""
    return _VERSION + _encode(value)


def arguments(*values: Any) -> bytes:
    return encode(values)


@cache
def _decoder(kind: type) -> Callable[[memoryview], Any]:
    return msgspec.msgpack.Decoder(kind).decode


def decode[T](data: bytes, kind: type[T]) -> T:
    """Decode the output of `encode` as `kind`. Raises Corruption, or NotSupported for a newer format."""
    if not data or data[0] < FORMAT:
        raise Corruption("an etcd record has no format version")
    if data[0] > FORMAT:
        raise NotSupported(f"etcd record format {data[0]} is newer than this program reads", hint="upgrade nokv")
    try:
        # functools.cache loses the link between `kind` and the result.
        return _decoder(kind)(memoryview(data)[1:])  # type: ignore[no-any-return, arg-type]
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise Corruption(f"an etcd record cannot be read: {error}") from error
