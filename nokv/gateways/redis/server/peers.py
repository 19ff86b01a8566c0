"""Makes the gateways of one cluster act as one server: messages, blocked clients, and requests such as CLIENT LIST.

All data travels through the cluster, in the rows of `core/relay.py`. After a commit, a gateway sends the others a UDP
datagram that says what to read. Datagrams are only hints: each gateway also polls, so a lost one costs only time.
Nothing here waits for a round, so a slow script cannot make this gateway lose its lease.

A *round* is a transaction in which `cluster.py` runs the commands of clients. Each gateway has a *log* of the Pub/Sub
messages for its subscribers, and an *inbox* of *letters*, which are requests and their answers.
"""

import asyncio
import contextlib
import ipaddress
import logging
import math
import socket
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from typing import Any
from zlib import crc32

from nokv.errors import MemberRefused
from nokv.gateways.redis.core.call import Call
from nokv.gateways.redis.core.relay import LEASE_MS, Letter, Message, Relay, last_message_row, message_row
from nokv.gateways.redis.server.cluster import PREFETCHED_KEY_BYTES_MAX, ClusterDatabase
from nokv.gateways.redis.server.sweeper import repeat
from nokv.gateways.redis.server.waiting import Waiting
from nokv.gateways.redis.storage.layout import ID_BYTES
from nokv.server.addresses import is_own_interface

logger = logging.getLogger("nokv.redis")

POLL_S = 0.05
"""How often a gateway reads rows for which a client is waiting, in case a datagram was lost."""
IDLE_POLL_S = 0.5
"""How often it reads them while no client is waiting."""
RENEW_S = LEASE_MS / 1000 / 5
"""A gateway renews its lease five times within the lease's duration."""
DELETE_MESSAGES_S = 1.0
CUT_OFF_S = 10.0
"""A gateway that could not renew its lease for this long has lost its cluster."""
ANSWER_S_MAX = 10.0
UNREACHABLE_ANSWER_S_MAX = 1.5
"""A gateway whose port refuses datagrams has most likely died. If it is alive, it answers after its next poll."""
ROWS_AT_ONCE_MAX = 64
"""Maximum number of subscriptions that one transaction stores, or of messages that it deletes."""
HINTED_KEYS_MAX = 256
"""If a commit has changed more keys, its datagram names none, which stands for all."""
MESSAGES, KEYS, INBOX, MEMBERS = b"m", b"k", b"i", b"g"
"""The kinds of datagrams. One consists of the receiver's name, its kind, and for KEYS the CRC-32 of each key."""


class _Endpoint(asyncio.DatagramProtocol):
    """A UDP socket: this gateway's listener, or its link to another gateway. A link notes if it was `refused`."""

    def __init__(self, receive: Callable[[bytes], None] = lambda _data: None) -> None:
        self._receive = receive
        self.transport: Any = None
        self.refused = False

    async def connect(self, address: tuple[str, int]) -> None:
        await asyncio.get_running_loop().create_datagram_endpoint(lambda: self, remote_addr=address)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport

    def datagram_received(self, data: bytes, addr: object) -> None:
        self._receive(data)

    def error_received(self, exc: Exception) -> None:
        self.refused = True


class Peers:
    """This gateway's membership in the cluster, and the background jobs that read what the others have sent it.

    `answer` computes the answer to another gateway's request. `drop_subscribers` is called when messages may have been
    lost. Like every job of `repeat`, the jobs return True if they should run again without a pause."""

    def __init__(
        self,
        database: ClusterDatabase,
        waiting: Waiting,
        answer: Callable[[list[bytes]], Awaitable[Any]],
        drop_subscribers: Callable[[], None],
    ) -> None:
        self._database = database
        self._state = database.state
        self._waiting = waiting
        self._answer = answer
        self._drop_subscribers = drop_subscribers
        self._listener = _Endpoint(self._on_datagram)
        self._address = "", 0  # where this gateway receives datagrams
        self.client_address = "", 0  # where it serves clients
        self.client_addresses: dict[bytes, tuple[str, int]] = {}
        """Where the other gateways serve clients, by their names."""
        self._renewed_s = math.inf  # when it last renewed its lease; infinite until it has registered
        self._links: dict[bytes, _Endpoint] = {}  # by the names of the other gateways
        self._wakeups = {kind: asyncio.Event() for kind in (MESSAGES, KEYS, INBOX, MEMBERS)}
        self._changes: list[tuple[list[bytes], Callable[[], None]]] = []  # the calls of `announce` that are not stored
        self._answers: dict[bytes, asyncio.Queue[Letter]] = {}  # by the id of each request that `ask` is waiting for
        self._received = 0  # the number of the last message in this gateway's log that it has delivered
        self._deleted = 0  # the number of the last one that it has deleted
        self._registered = False

    async def start(self, host: str, port: int) -> int:
        """Register this gateway, and return a number that no other gateway has."""
        if await self._run(Relay.has_earlier_peer):
            raise MemberRefused(
                "another gateway of this cluster runs an old release, and this one cannot run beside it",
                hint="stop every such gateway, and then start them with this release. One that was killed counts as "
                f"running for {LEASE_MS // 1000} s",
            )

        # Receive datagrams on the port number of the clients, or on any other.
        listen = partial(asyncio.get_running_loop().create_datagram_endpoint, lambda: self._listener)
        try:
            await listen(local_addr=(host, port))
        except OSError:  # the UDP port of this number is taken
            await listen(local_addr=(host, 0))

        # Publish where the other gateways and the clients can reach this one.
        if ipaddress.ip_address(host).is_unspecified:  # The others cannot send to an address such as 0.0.0.0.
            announced = self._state.settings.announced_address
            announced_host, _ = announced or ("", 0)
            host = announced_host if announced and is_own_interface(announced_host) else socket.gethostname()
        _, datagram_port, *_ = self._listener.transport.get_extra_info("sockname")
        self._address = host, datagram_port
        self.client_address = self._state.settings.announced_address or (host, port)
        await self._register()
        return await self._run(Relay.next_gateway_number)

    def is_cut_off(self) -> bool:
        """Return True if this gateway has not been able to renew its lease for CUT_OFF_S."""
        return asyncio.get_running_loop().time() > self._renewed_s + CUT_OFF_S

    def jobs(self) -> list[Coroutine[Any, Any, None]]:
        """Return the coroutines that the caller must run for as long as the gateway serves."""
        jobs = self._renew, self._read_messages, self._read_keys, self._read_inbox
        return [*(repeat(job, pause_s=0) for job in jobs), repeat(self._delete_messages, DELETE_MESSAGES_S)]

    async def stop(self) -> None:
        """Leave the cluster, so that the others need not wait for the lease to end, and close the sockets."""
        try:
            if self._registered:
                await self._run(lambda relay: relay.forget(self._state.name))
                for peer in self._links:
                    self._wake(peer, MEMBERS)
        finally:
            for endpoint in (self._listener, *self._links.values()):
                if endpoint.transport is not None:
                    endpoint.transport.close()

    async def _run[T](self, function: Callable[[Relay], T]) -> T:
        """Run a function on the rows of the gateways, in a transaction of its own."""
        return await self._database.run_alone(lambda call: function(Relay(call, self._state)))

    # -- datagrams ----------------------------------------------------------------------------------------------------
    def _wake(self, peer: bytes, kind: bytes, body: bytes = b"") -> None:
        """Send another gateway a datagram, if there is a link to it."""
        if (link := self._links.get(peer)) is not None and link.transport is not None:
            link.transport.sendto(peer + kind + body)

    def _on_datagram(self, data: bytes) -> None:
        name, kind, body = data[:ID_BYTES], data[ID_BYTES : ID_BYTES + 1], data[ID_BYTES + 1 :]
        if name != self._state.name or kind not in self._wakeups:
            return
        # Only a KEYS datagram has a body. It is ignored unless it names a key for which a client here is blocked.
        if not body or any(crc32(key).to_bytes(4) in body for _, key in self._waiting.queues):
            self._wakeups[kind].set()

    async def _pause(self, kind: bytes, timeout_s: float) -> None:
        """Wait for a wake-up of this kind, or until it is time to poll."""
        event = self._wakeups[kind]
        timer = asyncio.get_running_loop().call_later(timeout_s, event.set)
        try:
            await event.wait()
        finally:
            timer.cancel()
        event.clear()

    async def _connect(self, addresses: dict[bytes, tuple[str, int]]) -> None:
        """Keep a link to exactly these gateways."""
        for peer in self._links.keys() - addresses.keys():
            if (transport := self._links.pop(peer).transport) is not None:
                transport.close()
        for peer, address in addresses.items():
            if peer in self._links:
                continue
            link = self._links[peer] = _Endpoint()
            try:
                await link.connect(address)
            except OSError as error:
                logger.warning("cannot reach the gateway at %s:%d, which will poll: %s", *address, error)

    # -- the lease and the subscriptions ------------------------------------------------------------------------------
    async def _register(self) -> None:
        """Store this gateway's addresses, link it to the other gateways, and tell them of it."""
        await self._run(lambda relay: relay.register(self._address, self.client_address))
        self._registered = True
        self._renewed_s = asyncio.get_running_loop().time()
        addresses, self.client_addresses = await self._run(lambda relay: (relay.addresses(), relay.client_addresses()))
        await self._connect(addresses)
        for peer in self._links:
            self._wake(peer, MEMBERS)

    def announce(self, topics: list[bytes], done: Callable[[], None]) -> None:
        """Call `done` when the other gateways can see the current subscribers of these topics."""
        self._changes.append((topics, done))
        self._wakeups[MEMBERS].set()

    async def _renew(self) -> bool:
        """Renew the lease, store the changed subscriptions, and learn which other gateways are alive."""

        def store(topics: list[bytes], relay: Relay) -> dict[bytes, tuple[str, int]] | None:
            """Return the addresses of the other gateways, or None if they have removed this one."""
            if not relay.is_registered():
                return None
            relay.renew(topics)
            relay.forget_dead()
            return relay.addresses()

        if not self._changes:
            await self._pause(MEMBERS, RENEW_S)

        # 1. Store the changes so far, in at least one transaction. They stay in the list, in case that fails.
        changes = list(self._changes)
        topics = list({topic for changed, _ in changes for topic in changed})
        for at in range(0, len(topics) or 1, ROWS_AT_ONCE_MAX):
            addresses = await self._run(partial(store, topics[at : at + ROWS_AT_ONCE_MAX]))
            if addresses is None:
                logger.warning("other gateways took this one for dead; closing subscribers, which have lost messages")
                self._drop_subscribers()
                self._state.name = self._state.new_id()  # It joins as a new gateway, with an empty log.
                self._received = self._deleted = 0
                await self._register()
                return True

        # 2. Confirm them. Those that were announced meanwhile are left for the next call.
        del self._changes[: len(changes)]
        for _, done in changes:
            done()
        self._renewed_s = asyncio.get_running_loop().time()

        # 3. Follow the gateways that have joined or left.
        await self._connect(addresses or {})
        self._state.has_other_gateways = bool(self._links)
        if self.client_addresses.keys() != self._links.keys():
            self.client_addresses = await self._run(Relay.client_addresses)
        return True

    # -- messages and blocked clients ---------------------------------------------------------------------------------
    def committed(self, call: Call) -> None:
        """Deliver the messages of a commit to this gateway's subscribers, and tell the others what to read."""
        for message in call.messages:
            self._deliver(message)
        for peer in {message.gateway for message in call.messages}:
            self._wake(peer, MESSAGES)
        if call.changed and self._links:
            keys = {key for _, key in call.changed}
            # The key None stands for a whole database, which has been flushed or replaced.
            named = None not in keys and len(keys) <= HINTED_KEYS_MAX
            body = b"".join(crc32(key or b"").to_bytes(4) for key in keys) if named else b""
            for peer in self._links:
                self._wake(peer, KEYS, body)

    def _deliver(self, message: Message) -> None:
        """Deliver a message if it is the next one in this gateway's log. A commit and a poll may both bring it."""
        if message.gateway != self._state.name:
            return
        if message.number == self._received + 1:
            self._received += 1
            self._state.subscriptions.deliver(message.topic, message.payload)
        elif message.number > self._received:
            self._wakeups[MESSAGES].set()  # Earlier messages must be read from the log first.

    async def _read_messages(self) -> bool:
        """Wait for a wake-up or the next poll, and deliver the new messages of this gateway's log."""
        await self._pause(MESSAGES, POLL_S if self._state.subscriptions.listeners else IDLE_POLL_S)
        name = self._state.name  # It changes if the gateway has to register again while this method waits.
        last = int.from_bytes(await self._database.client.get(last_message_row(name)) or b"")
        while last > self._received and name == self._state.name:
            if not (messages := await self._run(lambda relay: relay.receive(name, self._received))):
                break
            for message in messages:
                self._deliver(message)
        return True

    async def _delete_messages(self) -> bool:
        """Delete the messages that were delivered from this gateway's log."""
        name = self._state.name
        first, last = self._deleted + 1, self._received
        if last - first >= ROWS_AT_ONCE_MAX:
            await self._database.client.delete_range(message_row(name, first), message_row(name, last + 1))
        elif first <= last:
            rows = [message_row(name, number) for number in range(first, last + 1)]
            await self._database.run_alone(lambda call: [call.unit.put(row, None) for row in rows])  # None deletes.
        if name == self._state.name:
            self._deleted = last
        return False

    def watch_blocked(self) -> None:
        """Check the keys of blocked clients now, because one may have changed while a client's command ran."""
        self._wakeups[KEYS].set()

    async def _read_keys(self) -> bool:
        """Read the heads for which clients are blocked, and wake the clients of those that have changed."""
        waiting = self._waiting
        await self._pause(KEYS, POLL_S if waiting.queues else IDLE_POLL_S)
        if places := list(waiting.queues):
            rows = [self._state.spaces[db].heads + key for db, key in places]
            if max(map(len, rows)) <= PREFETCHED_KEY_BYTES_MAX:
                heads = await self._database.client.get_many(rows)
            else:  # Only a unit knows how very long keys are stored.
                heads = await self._database.run_alone(lambda call: call.unit.get_many(rows))
            for place, head in zip(places, heads, strict=True):
                # No head is empty, so the default wakes a queue at its first poll, even if its key is absent.
                if place in waiting.queues and waiting.polled.get(place, b"") != head:
                    waiting.polled[place] = head
                    waiting.wake([place])
        return True

    # -- requests -----------------------------------------------------------------------------------------------------
    async def ask(self, words: list[bytes]) -> list[Any]:
        """Send a request to all other gateways, and return the answers that arrive in time."""
        letter = Letter(self._state.name, self._state.new_id(), words)

        def post(relay: Relay) -> dict[bytes, tuple[str, int]]:
            addresses = relay.addresses()
            for peer in addresses:
                relay.post(peer, letter)
            return addresses

        arrivals = self._answers[letter.request_id] = asyncio.Queue()
        try:
            # 1. Put the letter into every inbox, and wake the gateways.
            addresses = await self._run(post)
            await self._connect(addresses)
            unanswered = {peer: self._links.get(peer, _Endpoint()) for peer in addresses}
            for peer, link in unanswered.items():
                link.refused = False
                self._wake(peer, INBOX)

            # 2. Collect one answer of each. Give up sooner if all that are missing seem to be dead.
            clock = asyncio.get_running_loop().time
            answers = []
            began_s = clock()
            while unanswered:
                all_refused = all(link.refused for link in unanswered.values())
                if clock() - began_s >= (UNREACHABLE_ANSWER_S_MAX if all_refused else ANSWER_S_MAX):
                    break
                with contextlib.suppress(TimeoutError):
                    answer = await asyncio.wait_for(arrivals.get(), IDLE_POLL_S)
                    if unanswered.pop(answer.sender, None) is not None:
                        answers.append(answer.answer)
            return answers
        finally:
            del self._answers[letter.request_id]

    async def _read_inbox(self) -> bool:
        """Answer the requests of other gateways, and pass their answers to `ask`. Only a request has words."""
        await self._pause(INBOX, POLL_S if self._answers else IDLE_POLL_S)
        for letter in await self._run(Relay.take_letters):
            self._wakeups[INBOX].set()  # there may be more
            if letter.words:
                answer = Letter(self._state.name, letter.request_id, [], await self._answer(letter.words))
                await self._run(partial(Relay.post, gateway=letter.sender, letter=answer))
                self._wake(letter.sender, INBOX)
            elif letter.request_id in self._answers:
                self._answers[letter.request_id].put_nowait(letter)
        return True
