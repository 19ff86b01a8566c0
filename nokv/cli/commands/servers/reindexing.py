"""The last step of a recovery, which the recovered store takes when it runs again.

The recovered regions have gone back to an earlier state and the others have not. So an index may disagree with its
records, and a declared family may have lost its fence. Only a client can repair that, and only once the regions serve.
"""

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator, Sequence

from nokv.cluster.raftstore.meta.localmeta import LocalMeta
from nokv.cluster.raftstore.node import StoreNode
from nokv.errors import NoKVError
from nokv.rpc.tls import Tls

logger = logging.getLogger("nokv.store")

PAUSE_S = 1.0


@contextlib.asynccontextmanager
async def reindexing(node: StoreNode, coordinators: Sequence[str], tls: Tls | None) -> AsyncIterator[None]:
    """Take that step in the background of the block that runs `node`. The next start repeats an unfinished one."""
    task = asyncio.create_task(_reindex(node, coordinators, tls))
    try:
        yield
    finally:
        task.cancel()
        await asyncio.wait([task])


async def _reindex(node: StoreNode, coordinators: Sequence[str], tls: Tls | None) -> None:
    """Rebuild all indexes if the store's directory asks for it, and try again until that has succeeded."""
    await node.ready.wait()
    meta = LocalMeta(node.db)
    if not meta.must_reindex():
        return
    from nokv.api.schema.losses import rebuild_all
    from nokv.client.opening import connect_async

    reported = ""
    while True:
        try:
            async with connect_async(coordinators, tls_dir=tls) as db:
                await rebuild_all(db, lambda line: logger.warning("after the recovery: %s", line))
            meta.save_must_reindex(False)
            return
        except NoKVError as error:  # Another region may still be waiting for its own recovery.
            if type(error).__name__ != reported:
                reported = type(error).__name__
                logger.warning("after the recovery, the declared families cannot be checked yet: %s", error)
            await asyncio.sleep(PAUSE_S)
