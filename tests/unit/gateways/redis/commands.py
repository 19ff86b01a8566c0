"""Runs Redis commands on a store, and counts their steps."""

from nokv._ext.redis.unit import UnitOfWork
from nokv.gateways.redis.core.call import Call
from nokv.gateways.redis.server.database import DirectoryDatabase


class CountedSteps(DirectoryDatabase):
    """Counts the rows that are read and written, and has a clock that stands still."""

    rows = 0
    now_ms = 10**12

    def __init__(self, db):
        super().__init__(db)
        self.committed = self._count_writes

    def new_call(self):
        return Call(self.state, UnitOfWork(self, self.now_ms * 1000))

    def _count_writes(self, call):
        self.rows += len(call.unit.writes)

    def get(self, key):
        return self.get_many([key])[0]

    def get_many(self, keys):
        self.rows += len(keys)
        return self.db.get_many(keys)

    def scan(self, *bounds, **options):
        found = list(self.db.scan(*bounds, **options))
        self.rows += len(found)
        return found


async def command(database, *lines):
    return (await database.run(lambda call: [call.run(*line.encode().split()) for line in lines]))[-1]
