"""Lets blocking tests call the servers and run procedures."""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager, contextmanager
from typing import Any, ClassVar, Self

from nokv.admin.core.admin import Admin
from nokv.admin.core.loop import run_to_end
from nokv.admin.core.system import connect_admin
from nokv.rpc.tls import Tls


class _Blocking:
    """The client of one server, with each method run to its end."""

    _connect: ClassVar[Any]
    _renamed: ClassVar[dict[str, str]] = {}

    def __init__(self, address: str, *, timeout_s: float = 5.0, tls: Tls | None = None) -> None:
        self.address = address
        self._admin = connect_admin(tls=tls, timeout_s=timeout_s)
        self._calls = type(self)._connect(self._admin, address)

    def __getattr__(self, name: str) -> Callable[..., Any]:
        method = getattr(self._calls, self._renamed.get(name, name))
        return lambda *arguments, **options: run_to_end(lambda: method(*arguments, **options))

    def close(self) -> None:
        self._admin.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class RootAdmin(_Blocking):
    _connect = Admin.root
    _renamed: ClassVar = {"read": "read_message", "snapshot": "snapshot_message"}


class CoordinatorAdmin(_Blocking):
    _connect = Admin.coordinator
    _renamed: ClassVar = {"status": "status_message", "routes": "routes_message", "stores": "stores_message"}


class AdminClient(_Blocking):
    _connect = Admin.store


class FakeAdminClock:
    """A clock whose `sleep` only advances it, and then calls `after_sleep`."""

    def __init__(self, after_sleep: Callable[[float], None] = lambda _seconds: None) -> None:
        self.now = 0.0
        self._after_sleep = after_sleep

    def now_s(self) -> float:
        return self.now

    def time_ms(self) -> int:
        return round(self.now * 1000)

    async def sleep(self, seconds: float) -> None:
        self.now += seconds
        self._after_sleep(seconds)

    async def offload(self, work: Callable[[], Any], stop: Callable[[], None]) -> Any:
        return work()


def wait_until(check: Callable[[], object], wait_s: float, poll_s: float, progress: Callable[[], object] = int) -> None:
    """Run `Admin.until` with blocking functions."""

    async def call(function: Callable[[], object]) -> object:
        return function()

    admin = connect_admin(wait_s=wait_s, poll_s=poll_s, progress=lambda: call(progress))
    admin.run(Admin.until, lambda: call(check))


@contextmanager
def entered(context: AbstractAsyncContextManager[None]) -> Iterator[Callable[[Awaitable[Any]], Any]]:
    """Enter an asynchronous context, and yield a function that runs coroutines on its event loop."""
    with asyncio.Runner() as runner:
        runner.run(context.__aenter__())
        try:
            yield runner.run
        finally:
            runner.run(context.__aexit__(None, None, None))
