"""The conversations of an agent, with asyncio, beside SQLite: python -m bench.records.chat [--size 10]

There are 400 conversations of 25 messages. NoKV uses a shared directory, so that several processes could write and
follow. The calls of SQLite block the event loop, which costs less than any driver for asyncio.
"""

import asyncio
import contextlib
import random
from collections import defaultdict
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from functools import partial
from typing import Any

import nokv
from bench.harness import contest
from bench.harness.contest import Contest, Step
from bench.harness.sqlite import Sqlite

USERS, CHATS, LENGTH, TASKS = 40, 400, 25, 50
START = datetime(2026, 1, 1, tzinfo=UTC)

type Chat = tuple[str, str]
"""A user, and the name of one conversation."""


@dataclass
class Message:
    role: str
    text: str
    tokens: int
    at: datetime


@dataclass
class Head:
    user: str
    chat: str
    length: int
    last: datetime


def make_chats(count: int, users: int) -> dict[Chat, list[Message]]:
    """Return conversations that begin an hour apart. Most messages are short, and some have 30 sentences."""
    rng = random.Random(1)
    words = ["".join(rng.choices("etaoinshrdlu", k=rng.randint(3, 9))) for _ in range(3000)]
    sentences = [" ".join(rng.choices(words, k=7)) for _ in range(20_000)]

    def message(hours: int, number: int) -> Message:
        text = ". ".join(rng.choices(sentences, k=rng.choice([1, 2, 5, 30])))
        role = ("user", "assistant", "tool")[number % 3]
        return Message(role, text, len(text) // 4, START + timedelta(hours=hours, minutes=number))

    return {
        (f"user{chat % users}", f"chat{chat}"): [message(chat, number) for number in range(LENGTH)]
        for chat in range(count)
    }


class NokvChats:
    def __init__(self, runner: asyncio.Runner, path: str) -> None:
        self._runner = runner
        runner.run(self._open(path))

    async def _open(self, path: str) -> None:
        self.db = nokv.connect_async(f"file:{path}", shared=True)
        self.messages = await self.db.declare("messages", key=(str, str, int), value=Message)
        self.heads = await self.db.declare(
            "heads", key=("user", "chat"), value=Head, indexes={"recent": ("user", "last")}
        )
        self.usage = await self.db.declare("usage", key=(str, date), value=int)
        self.recent = self.heads.index("recent")
        await self.db.flush()  # This waits for the helper, whose start is no part of the first step.
        self.helper_pid = (await self.db.stats())["shared"]["holder_pid"]

    async def append(self, user: str, chat: str, message: Message) -> int:
        async def add(txn: Any) -> int:
            head = await self.heads.within(txn).get((user, chat))
            number = head.length + 1 if head else 1
            self.heads.within(txn).put((user, chat), Head(user, chat, number, message.at))
            self.messages.within(txn).put((user, chat, number), message)
            await self.usage.within(txn).increment((user, message.at.date()), message.tokens)
            return number

        return await self.db.run(add)

    async def context(self, key: Chat) -> list[Message]:
        return (await self.messages.scan(prefix=key, reverse=True, limit=20, keys=False))[::-1]

    async def latest_chats(self, user: str) -> list[str]:
        return [chat for _, chat in await self.recent.scan(prefix=(user,), reverse=True, limit=10, values=False)]

    async def used(self, start: date, end: date, user: str) -> Any:
        return (await self.usage.summary(start=(user, start), end=(user, end))).sum

    async def tokens_by_role(self) -> dict[str, int]:
        return {role: one.sum for role, one in (await self.messages.summary("tokens", by="role")).items()}

    async def follow(self, user: str, chat: str, after: int) -> AsyncGenerator[tuple[int, Message]]:
        async with self.messages.watch(prefix=(user, chat)) as changes:  # first the watcher, and then the scan
            async for key, message in self.messages.scan(prefix=(user, chat), after=(user, chat, after)):
                _, _, after = key
                yield after, message
            async for change in changes:
                if change.kind == "put" and change.key[2] > after:
                    yield change.key[2], change.value

    async def expire(self, before: datetime) -> int:
        """Remove the conversations that have been idle since `before`."""

        async def remove(txn: Any) -> int:
            idle = [key for key, last in await self.heads.within(txn).scan(fields="last") if last < before]
            for key in idle:
                self.messages.within(txn).delete_range(prefix=key)
                self.heads.within(txn).delete(key)
            return len(idle)

        return await self.db.run(remove)

    async def forget(self, user: str) -> None:
        async with self.db.transaction() as txn:
            for view in self.messages, self.heads, self.usage:
                view.within(txn).delete_range(prefix=(user,))

    def close(self) -> None:
        self._runner.run(self.db.close())


class SqliteChats(Sqlite):
    schema = """
        create table chats (id integer primary key, user text, chat text, length int, last text, unique (user, chat))
            strict;
        create index recent on chats (user, last, chat);
        create table messages (
            id int references chats on delete cascade, number int, role text, text text, tokens int, at text,
            primary key (id, number)
        ) strict;
        create table usage (user text, day text, tokens int, primary key (user, day)) strict, without rowid;
    """

    def __init__(self, path: str) -> None:
        super().__init__(path)
        self.wakers: dict[Chat, set[asyncio.Event]] = defaultdict(set)

    async def append(self, user: str, chat: str, message: Message) -> Any:
        at = message.at.isoformat()
        with self.transaction():
            head = """insert into chats values (null, ?, ?, 1, ?)
                on conflict do update set length = length + 1, last = excluded.last returning id, length"""
            chat_id, number = self.db.execute(head, (user, chat, at)).fetchone()
            row = chat_id, number, message.role, message.text, message.tokens, at
            self.db.execute("insert into messages values (?, ?, ?, ?, ?, ?)", row)
            usage = "insert into usage values (?, ?, ?) on conflict do update set tokens = tokens + excluded.tokens"
            self.db.execute(usage, (user, at[:10], message.tokens))
        for waker in self.wakers.get((user, chat), ()):
            waker.set()
        return number

    def _read(self, rest: str, *parameters: object) -> list[tuple[int, Message]]:
        query = "select number, role, text, tokens, at from chats join messages using (id) where user = ? and chat = ? "
        return [
            (number, Message(role, text, tokens, datetime.fromisoformat(at)))
            for number, role, text, tokens, at in self.db.execute(query + rest, parameters)
        ]

    async def context(self, key: Chat) -> list[Message]:
        return [message for _, message in reversed(self._read("order by number desc limit 20", *key))]

    async def latest_chats(self, user: str) -> list[str]:
        return self.column("select chat from chats where user = ? order by last desc, chat desc limit 10", user)

    async def used(self, start: date, end: date, user: str) -> Any:
        query = "select total(tokens) from usage where user = ? and day >= ? and day < ?"
        return self.db.execute(query, (user, str(start), str(end))).fetchone()[0]

    async def tokens_by_role(self) -> dict[str, int]:
        return dict(self.db.execute("select role, sum(tokens) from messages group by 1"))

    async def follow(self, user: str, chat: str, after: int) -> AsyncGenerator[tuple[int, Message]]:
        self.wakers[user, chat].add(waker := asyncio.Event())
        try:
            while True:
                waker.clear()
                for number, message in self._read("and number > ? order by number", user, chat, after):
                    after = number
                    yield number, message
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(waker.wait(), 0.25)  # Only polling shows the writes of other processes.
        finally:
            self.wakers[user, chat].discard(waker)

    async def expire(self, before: datetime) -> int:
        return self.db.execute("delete from chats where last < ?", (before.isoformat(),)).rowcount

    async def forget(self, user: str) -> None:
        with self.transaction():
            self.db.execute("delete from chats where user = ?", (user,))
            self.db.execute("delete from usage where user = ?", (user,))


def program(runner: asyncio.Runner, chats: dict[Chat, list[Message]], store: NokvChats | SqliteChats) -> Iterator[Step]:
    keys = list(chats)
    users = list(dict.fromkeys(user for user, _ in keys))[:USERS]

    def step(name: str, call: Callable[[Any], Awaitable[object]], arguments: Sequence[object]) -> Step:
        async def each() -> list[object]:
            return [await call(argument) for argument in arguments]

        return Step(name, len(arguments), lambda: runner.run(each()))

    async def talk(key: Chat) -> None:
        for message in chats[key]:
            await store.append(*key, message)
            await asyncio.sleep(0)

    async def fill() -> None:
        for first in range(0, len(keys), TASKS):
            await asyncio.gather(*map(talk, keys[first : first + TASKS]))

    async def listen(key: Chat) -> list[tuple[int, Message]]:
        async with contextlib.aclosing(store.follow(*key, LENGTH)) as news:
            return [await anext(news) for _ in range(LENGTH)]

    async def stream() -> object:
        listeners = asyncio.gather(*map(listen, keys[-TASKS:]))
        await asyncio.gather(*map(talk, keys[-TASKS:]))
        return await listeners

    def reads(when: str) -> Iterator[Step]:
        yield step(f"last 20 messages{when}", store.context, keys[-200:] * 4)
        yield step(f"latest chats of a user{when}", store.latest_chats, users * 25)
        in_january = partial(store.used, date(2026, 1, 1), date(2026, 2, 1))
        yield step(f"a user's usage in a month{when}", in_january, users * 25)

    yield Step(f"append, {TASKS} tasks", len(keys) * LENGTH, lambda: runner.run(fill()))
    yield from reads("")
    yield step("tokens by role", lambda _: store.tokens_by_role(), range(3))
    yield Step(f"append and deliver, {TASKS} followers", TASKS * LENGTH, lambda: runner.run(stream()))
    yield step("forget one user", store.forget, users[:1])
    yield from reads(", after one user is forgotten")
    half = len(keys) // 2
    yield Step("expire an idle chat", half, lambda: runner.run(store.expire(START + timedelta(hours=half))))
    yield from reads(", after the expiry")


def measure(found: Contest, size: float, rounds: int) -> None:
    chats = make_chats(int(CHATS * size), int(USERS * size))
    with asyncio.Runner() as runner:
        for _ in range(rounds):
            found.run(partial(program, runner, chats), [partial(NokvChats, runner), SqliteChats])


if __name__ == "__main__":
    contest.main(__doc__, "chat", measure, rounds=5)
