"""Tests that fork are safe from the garbage of earlier tests."""

import asyncio
import gc
import os
import signal

import grpc


def test_a_child_inherits_no_dead_grpcio_server():
    async def serve():
        cycle = [server := grpc.aio.server()]
        cycle.append(cycle)
        await server.start()
        await server.stop(None)

    gc.disable()
    try:
        asyncio.run(serve())
        if (child := os.fork()) == 0:
            signal.signal(signal.SIGALRM, signal.SIG_DFL)
            signal.alarm(30)
            gc.collect()
            os._exit(0)
    finally:
        gc.enable()
    assert os.waitpid(child, 0)[1] == 0
