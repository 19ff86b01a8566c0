"""A partition lets nothing through in either direction, on both event loops that servers use."""

import asyncio
import socket
from typing import Any

import pytest
import uvloop

from nokv.server.partition import PartitionInjector


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run])
def test_nothing_passes_during_a_partition(run: Any) -> None:
    async def main(listener: socket.socket) -> None:
        injector = PartitionInjector(asyncio.get_running_loop())
        reader, writer = await asyncio.open_connection(*listener.getsockname())
        with listener.accept()[0] as other:
            other.sendall(b"in")
            writer.write(b"out")
            assert await reader.read(9) == b"in" and await asyncio.to_thread(other.recv, 9) == b"out"
            injector.partition()
            other.sendall(b"lost")
            writer.write(b"lost")
            dialling = asyncio.create_task(asyncio.open_connection(*listener.getsockname()))
            assert (await asyncio.wait([dialling], timeout=0.1))[0] == set()
            injector.heal()
            assert await reader.read() == b"" and await asyncio.to_thread(other.recv, 9) == b""
        (await dialling)[1].close()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        run(main(listener))
