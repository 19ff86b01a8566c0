"""Every test that takes `stores` runs on a directory, a shared directory and a cluster, blocking and with asyncio."""

import pytest

import nokv
import nokv.aio
from nokv.api.schema.driving import resolved

KINDS = ["directory", "shared", "cluster"]


class Stores:
    """Opens handles of one database. A plain directory has only one, which every call returns."""

    def __init__(self, kind, is_async, place):
        self.kind, self.is_async, self.place = kind, is_async, place
        self.opened = []

    async def open(self):
        if self.kind == "directory" and self.opened and not self.opened[-1].closed:
            return self.opened[-1]
        if self.kind == "cluster":
            db = (nokv.connect_async if self.is_async else nokv.connect)(self.place, timeout_s=60)
        else:
            db = await resolved(
                (nokv.aio.open if self.is_async else nokv.open)(self.place, shared=self.kind == "shared")
            )
        self.opened.append(db)
        return db

    async def close(self):
        for db in self.opened:
            await resolved(db.close())


@pytest.fixture(params=[f"{kind}-{way}" for kind in KINDS for way in ("blocking", "asyncio")])
async def stores(request, memory_path):
    kind, way = request.param.split("-")
    place = request.getfixturevalue("nokv_cluster")(stores=1).coordinators if kind == "cluster" else memory_path / "db"
    found = Stores(kind, way == "asyncio", place)
    yield found
    await found.close()


@pytest.fixture
async def db(stores):
    return await stores.open()
