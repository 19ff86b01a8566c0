"""Tells load balancers whether the database can be read. It belongs to one event loop."""

import asyncio
import logging
from typing import Any

from grpc_health.v1.health_pb2 import HealthCheckResponse

from nokv.api.protocols import AsyncStore
from nokv.errors import Busy, KeyLocked, NoKVError

logger = logging.getLogger("nokv.grpc")

CHECK_S = 2.0
ANSWER_S = 4.0
"""The database counts as gone if a read takes longer than this."""


class Health:
    """Sets the status of `service` in gRPC's health `servicer`. The empty name only says that the process runs."""

    def __init__(self, store: AsyncStore, servicer: Any, service: str) -> None:
        self._store = store
        self._servicer = servicer
        self._service = service
        self._is_serving = True
        self._task: asyncio.Task[None] | None = None

    async def start(self) -> None:
        await self.check()
        self._task = asyncio.create_task(self._run())

    async def stop(self) -> None:
        """Report NOT_SERVING for every name, from now on."""
        await self._servicer.enter_graceful_shutdown()
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])

    async def check(self) -> str:
        """Read from the database, and update the status. Return the problem, or "" if there is none."""
        problem = await self._read()
        was_serving, self._is_serving = self._is_serving, not problem
        if self._is_serving != was_serving:
            logger.warning("%s", f"not serving: {problem}" if problem else "serving again")
            status = HealthCheckResponse.NOT_SERVING if problem else HealthCheckResponse.SERVING
            await self._servicer.set(self._service, status)
        return problem

    async def _run(self) -> None:
        while True:
            await asyncio.sleep(CHECK_S)
            await self.check()

    async def _read(self) -> str:
        try:
            async with asyncio.timeout(ANSWER_S):
                await self._store.get(b"")
        except TimeoutError:
            return f"the database has not answered a read within {ANSWER_S:g} seconds"
        except NoKVError as error:
            return "" if isinstance(error, (Busy, KeyLocked)) else str(error)  # A busy database is not gone.
        return ""
