"""The child of a fork does not keep the connections of its parent open."""

import asyncio
import os
import socket

import pytest

from nokv.rpc.http2.dial import dial

SETTINGS = bytes([0, 0, 0, 4, 0, 0, 0, 0, 0])


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
async def test_a_server_sees_the_end_of_a_connection_while_a_forked_child_lives():
    loop = asyncio.get_running_loop()
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setblocking(False)
        dialling = asyncio.create_task(dial(listener.getsockname(), None, 1 << 20, lambda _: None))
        accepted, _ = await loop.sock_accept(listener)
    with accepted:
        await loop.sock_sendall(accepted, SETTINGS)
        conn = await dialling
        reading, writing = os.pipe()
        if (child := os.fork()) == 0:
            os.read(reading, 1)
            os._exit(0)
        try:
            conn.abort()
            async with asyncio.timeout(30):
                while await loop.sock_recv(accepted, 4096):
                    pass
            assert os.waitpid(child, os.WNOHANG) == (0, 0)
        finally:
            os.write(writing, b"x")
            os.waitpid(child, 0)
            os.close(reading)
            os.close(writing)
