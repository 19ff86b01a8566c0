"""An etcd server inside the calling process, for tests and small programs."""

import asyncio
import os
from concurrent.futures import Future
from typing import Any

from nokv.cluster.metaroot.server import ServerPorts
from nokv.env.descriptors import fill_standard_descriptors
from nokv.env.paths import local_path
from nokv.env.threads import ShieldedThread
from nokv.gateways.etcd.server import EtcdConfig, EtcdServer
from nokv.rpc.tls import split_address
from nokv.server.addresses import check_listen

__all__ = ["EtcdThread"]


class EtcdThread:
    """An etcd member on its own thread. When the constructor returns, it is serving on a free loopback port.

        with EtcdThread("data") as etcd:
            client = etcd3.client(etcd.host, etcd.port)

    `options` are fields of `EtcdConfig`. If the disk fails, the member stops and `close` raises the error.
    """

    def __init__(
        self, workdir: str | os.PathLike[str], *, address: str = "127.0.0.1:0", node_id: int = 1, **options: Any
    ) -> None:
        config = EtcdConfig(node_id, address, local_path(workdir), **options)
        for listen in (address, *config.peers.values()):
            check_listen(listen, insecure=False)
        self._started: Future[str] = Future()  # gets the address, or the error of the start
        self._closing: Future[None] = Future()  # `close` cancels it, which wakes the member's event loop
        self._failure: BaseException | None = None
        self._thread = ShieldedThread(target=self._run, args=(config,), name="nokv-etcd", daemon=True)
        self._thread.start()
        try:
            self.address = self._started.result()
        except BaseException:
            self.close()
            raise
        self.host, self.port = split_address(self.address)

    def _run(self, config: EtcdConfig) -> None:
        try:
            fill_standard_descriptors()
            asyncio.run(self._serve(config))
        except BaseException as error:  # re-raised by the constructor or by `close`
            if self._started.done():
                self._failure = error
            else:
                self._started.set_exception(error)

    async def _serve(self, config: EtcdConfig) -> None:
        server: EtcdServer = EtcdServer(config, ports=ServerPorts(on_fatal=lambda error: server.refuse(error)))
        await server.start()
        self._started.set_result(server.address)
        # The member stops when `refused` is set: by a fatal error, by its cluster, or on behalf of `close`.
        asyncio.wrap_future(self._closing).add_done_callback(lambda _: server.refused.set())
        await server.refused.wait()
        await server.stop()
        if server.refusal is not None:
            raise server.refusal

    def close(self) -> None:
        """Stop the member. Raise the error that has stopped it, if there was one."""
        self._closing.cancel()
        self._thread.join()
        failure, self._failure = self._failure, None
        if failure is not None:
            raise failure

    def __enter__(self) -> EtcdThread:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()
