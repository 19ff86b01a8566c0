"""The rows through which the gateways of one cluster reach each other. Pure.

Each gateway has a lease, a row for each topic with subscribers, and a numbered log of messages. A publisher
appends to the log of every gateway with receivers, its own included, in the transaction of the command. Appends to one
log conflict, so all subscribers see messages in the order of their commits.

Requests between gateways, such as CLIENT LIST, go through a separate inbox that needs no order.

A *topic* is a channel or a pattern, after one byte for its kind. A *unit* of work is one atomic group of reads and
writes.
"""

from collections.abc import Iterable
from typing import Any, NamedTuple

from msgspec import msgpack
from msgspec.structs import replace

from nokv._ext.redis.keyspace import Keyspace
from nokv.gateways.redis.core.state import GatewayState
from nokv.gateways.redis.core.subscriptions import PATTERN, matching
from nokv.gateways.redis.storage.layout import GATEWAY_COUNT, GATEWAYS, ID_BYTES, MAIL, QUOTA, pack, span, u64, unpack
from nokv.gateways.redis.storage.sizes import decode_quota

LEASE_MS = 15_000
FORGOTTEN_AFTER_MS = 300_000
"""A gateway whose lease has ended still gets its messages for this long, because it may only be slow."""
INBOX_MS = 30_000
"""An older letter is ignored, because its sender has stopped waiting."""
LETTERS_AT_ONCE_MAX = 32
_NUMBER_BYTES = 8  # the size of a time or of a message's number, as `u64` encodes it
RECEIVED_AT_ONCE_MAX, RECEIVED_BYTES_MAX = 500, 8 << 20

# The tags that follow MAIL and a gateway's name in its rows.
_ADDRESS_TAG, _CLIENT_ADDRESS_TAG, _RECORDS_SIZES_TAG = b"a", b"c", b"b"
_TOPIC_TAG, _MESSAGE_TAG, _LAST_MESSAGE_TAG, _INBOX_TAG = b"t", b"m", b"n", b"i"


class Message(NamedTuple):
    topic: bytes
    payload: bytes
    gateway: bytes = b""
    """On a cluster: the gateway in whose log the message is."""
    number: int = 0


class Letter(NamedTuple):
    """A request of one gateway to another, or the answer to it."""

    sender: bytes
    request_id: bytes
    words: list[bytes]
    """Empty in an answer."""
    answer: Any = None


_MESSAGE = msgpack.Decoder(tuple[bytes, bytes])
_ADDRESS = msgpack.Decoder(tuple[str, int])
_LETTER = msgpack.Decoder(Letter)


def last_message_row(gateway: bytes) -> bytes:
    return MAIL + gateway + _LAST_MESSAGE_TAG


def message_row(gateway: bytes, number: int) -> bytes:
    return MAIL + gateway + _MESSAGE_TAG + u64(number)


class Relay:
    """Reads and writes these rows within one unit, for the gateway that has this `state`."""

    def __init__(self, keyspace: Keyspace, state: GatewayState) -> None:
        self._keyspace = keyspace
        self._unit = keyspace.unit
        self._state = state

    # -- gateways -----------------------------------------------------------------------------------------------------
    def _leases(self) -> dict[bytes, int]:
        """Return when the lease of each registered gateway ends or has ended, by its name."""
        rows = ((row[len(GATEWAYS) :], until) for row, until in self._unit.scan(*span(GATEWAYS)))
        # A row of another shape is a key of the program that shares the store.
        return {
            name: int.from_bytes(until) for name, until in rows if len(name) == ID_BYTES and len(until) == _NUMBER_BYTES
        }

    def peers(self) -> list[bytes]:
        """Return the other gateways that hold a lease."""
        leases = self._leases() if self._state.has_peers else {}
        return [name for name, until_ms in leases.items() if name != self._state.name and until_ms > self._unit.now_ms]

    def addresses(self) -> dict[bytes, tuple[str, int]]:
        """Return where the other gateways receive wake-up datagrams."""
        return self._addresses(_ADDRESS_TAG)

    def client_addresses(self) -> dict[bytes, tuple[str, int]]:
        """Return where the other gateways serve clients."""
        return self._addresses(_CLIENT_ADDRESS_TAG)

    def has_earlier_peer(self) -> bool:
        """Return True if a gateway holds a lease that is too old to record the sizes of its writes."""
        return None in self._unit.get_many([MAIL + peer + _RECORDS_SIZES_TAG for peer in self.peers()])

    def _addresses(self, kind: bytes) -> dict[bytes, tuple[str, int]]:
        peers = self.peers()
        rows = self._unit.get_many([MAIL + peer + kind for peer in peers])
        return {peer: unpack(_ADDRESS, row) for peer, row in zip(peers, rows, strict=True) if row}

    def started_gateways(self) -> int:
        return int.from_bytes(self._unit.get(GATEWAY_COUNT) or b"")

    def next_gateway_number(self) -> int:
        """Count the start of this gateway, and return its number."""
        number = self.started_gateways() + 1
        self._unit.put(GATEWAY_COUNT, u64(number))
        quota = decode_quota(self._unit.get(QUOTA))
        # This gateway records sizes too, so a count that was complete stays complete.
        if quota.counted_ms and quota.recording_gateways == number - 1:
            self._unit.put(QUOTA, pack(replace(quota, recording_gateways=number)))
        return number

    def is_registered(self) -> bool:
        return self._unit.get(GATEWAYS + self._state.name) is not None

    def register(self, address: tuple[str, int], client_address: tuple[str, int]) -> None:
        """Store where this gateway receives wake-up datagrams and where it serves clients, and take its lease."""
        self._unit.put(MAIL + self._state.name + _CLIENT_ADDRESS_TAG, pack(client_address))
        self._unit.put(MAIL + self._state.name + _ADDRESS_TAG, pack(address))
        self._unit.put(MAIL + self._state.name + _RECORDS_SIZES_TAG, b"")
        self.renew(())

    def renew(self, topics: Iterable[bytes]) -> None:
        """Renew the lease, and store the current number of subscribers of these topics."""
        self._unit.put(GATEWAYS + self._state.name, u64(self._unit.now_ms + LEASE_MS))
        for topic in topics:
            count = self._state.subscriptions.count(topic)
            self._unit.put(MAIL + self._state.name + _TOPIC_TAG + topic, u64(count) if count else None)

    def forget(self, gateway: bytes) -> None:
        """Remove a gateway. Its rows go only after a lease's time, because other gateways may still add to them."""
        self._unit.delete(GATEWAYS + gateway)
        self._keyspace.discard(MAIL + gateway, LEASE_MS)

    def forget_dead(self) -> None:
        for name, until_ms in self._leases().items():
            if name != self._state.name and until_ms + FORGOTTEN_AFTER_MS < self._unit.now_ms:
                self.forget(name)

    # -- messages -----------------------------------------------------------------------------------------------------
    def topics(self, gateway: bytes, kind: bytes) -> list[bytes]:
        """Return the topics of this kind that have subscribers at a gateway."""
        prefix = MAIL + gateway + _TOPIC_TAG
        return [row[len(prefix) :] for row, _ in self._unit.scan(*span(prefix + kind))]

    def count(self, gateway: bytes, topic: bytes) -> int:
        """Return the number of subscribers of a topic at a gateway."""
        return int.from_bytes(self._unit.get(MAIL + gateway + _TOPIC_TAG + topic) or b"")

    def send(self, topic: bytes, payload: bytes) -> int:
        """Append a message to the logs of its receivers, and return the number of receivers that are alive."""
        if total := self._state.subscriptions.receivers(topic):
            self._append(self._state.name, topic, payload)
        for peer, until_ms in self._leases().items():
            if peer != self._state.name:
                receivers = self.count(peer, topic)
                receivers += sum(self.count(peer, each) for each in matching(self.topics(peer, PATTERN), topic))
                if receivers:
                    self._append(peer, topic, payload)
                    if until_ms > self._unit.now_ms:
                        total += receivers
        return total

    def _append(self, gateway: bytes, topic: bytes, payload: bytes) -> None:
        number = int.from_bytes(self._unit.get(last_message_row(gateway)) or b"") + 1
        self._unit.put(last_message_row(gateway), u64(number))
        self._unit.put(message_row(gateway, number), pack((topic, payload)))
        self._keyspace.messages.append(Message(topic, payload, gateway, number))

    def receive(self, gateway: bytes, after: int) -> list[Message]:
        """Return the next messages of a log."""
        start, end = message_row(gateway, after + 1), message_row(gateway, after + 1 + RECEIVED_AT_ONCE_MAX)
        messages, size = [], 0
        for row, message in self._unit.walk(start, end):
            topic, payload = unpack(_MESSAGE, message)
            number = int.from_bytes(row[-_NUMBER_BYTES:])
            messages.append(Message(topic, payload, gateway, number))
            size += len(message)
            if size > RECEIVED_BYTES_MAX:
                break
        return messages

    # -- requests -----------------------------------------------------------------------------------------------------
    def post(self, gateway: bytes, letter: Letter) -> None:
        """Put a letter into a gateway's inbox. Its row begins with the time, so that old letters can be skipped."""
        self._unit.put(MAIL + gateway + _INBOX_TAG + u64(self._unit.now_ms) + self._state.new_id(), pack(letter))

    def take_letters(self) -> list[Letter]:
        """Remove and return the letters in this gateway's inbox."""
        start, end = span(MAIL + self._state.name + _INBOX_TAG)
        rows = self._unit.scan(start + u64(self._unit.now_ms - INBOX_MS), end, limit=LETTERS_AT_ONCE_MAX)
        for row, _ in rows:
            self._unit.delete(row)
        return [unpack(_LETTER, letter) for _, letter in rows]
