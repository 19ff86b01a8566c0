"""Maintenance.Snapshot, which streams this member's state in etcd's file format. It needs no quorum."""

import asyncio
import shutil
import tempfile
from collections.abc import AsyncGenerator, AsyncIterator
from itertools import takewhile
from typing import IO

from nokv.gateways.etcd import errors
from nokv.gateways.etcd.calls import Caller
from nokv.gateways.etcd.files.snapshot import write_snapshot
from nokv.gateways.etcd.services.gate import Gate, audit
from nokv.pb import etcd_pb2 as pb
from nokv.rpc.http2.status import RpcError, StatusCode

BLOB_BYTES = 256 << 10
CALLS_MAX = 4
"""Maximum number of concurrent calls. Each uses an anonymous temporary file in the member's directory."""


class SnapshotService:
    def __init__(self, gate: Gate) -> None:
        self._gate = gate
        self._node = gate.node
        self._calls = asyncio.Semaphore(CALLS_MAX)
        self._thread = asyncio.Lock()  # only one file is written at a time

    def register(self) -> None:
        self._gate.add_stream("Snapshot", self.snapshot)

    async def snapshot(self, requests: AsyncIterator[bytes], caller: Caller) -> AsyncGenerator[bytes]:
        user = await self._gate.admit(caller, admin=True)
        if self._calls.locked():
            raise errors.TOO_MANY_REQUESTS()
        async with self._calls:
            with tempfile.TemporaryFile(dir=self._node.config.workdir) as file:
                async with self._thread:
                    left = await self._write(file)
                audit.info("Snapshot, asked by %r: done", user)
                file.seek(0)
                while blob := file.read(BLOB_BYTES):
                    left -= len(blob)
                    yield pb.SnapshotResponse(remaining_bytes=left, blob=blob).SerializeToString()
                    await asyncio.sleep(0)  # A fast reader must not block the loop.

    async def _write(self, file: IO[bytes]) -> int:
        """Write the snapshot on a thread, and return its size."""
        needed = 3 * self._node.machine.keyspace.size_bytes  # Pages may be half empty, and the log needs room too.
        if shutil.disk_usage(self._node.config.workdir).free < needed:
            raise RpcError(StatusCode.RESOURCE_EXHAUSTED, f"a snapshot needs {needed} free bytes on the member's disk")
        wanted = True
        with self._node.dump() as dump:
            # A thread cannot be cancelled. If the call is, the changes end early, and so the thread soon does.
            dump.changes = takewhile(lambda _: wanted, dump.changes)
            writing = asyncio.get_running_loop().run_in_executor(None, write_snapshot, file, dump)
            try:
                return await asyncio.shield(writing)
            finally:
                wanted = False
                await asyncio.wait([writing])  # The thread is still using the dump and the file.
