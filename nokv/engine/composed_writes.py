"""The forms of `put`, `delete` and `put_many` that need a condition, a flush or a transaction.

The compiled handles (_ext/db) are below those mechanisms, so handles.py passes this module to them.
"""

from typing import Any

from nokv._ext.base.scopes import check_write
from nokv.api.types import FamilyLike, Pairs
from nokv.engine.keyversions import write_expecting as write_expecting


def put_bulk(db: Any, family: FamilyLike, pairs: Pairs, ttl_ms: int | None, *, atomic: bool) -> None:
    """Store any number of pairs while they are being read, for `put_many(bulk=True)`."""
    from nokv.engine.write.bulk import BulkWrite

    bulk = BulkWrite(db, family, ttl_ms, atomic=atomic)
    try:
        for part in bulk.slices(pairs):
            bulk.write(part)
    finally:
        bulk.finish()


def put_many_expiring(db: Any, family: FamilyLike, pairs: Pairs, ttl_ms: int | None, sync: bool | None) -> None:
    """Store the pairs atomically, all with one time to live."""
    check_write(db)
    txn = db.transaction(sync=sync)  # A `with` block would refuse the writes that the iterable itself makes.
    try:
        txn.put_many(pairs, ttl_ms=ttl_ms, family=family)
        txn.commit()
    finally:
        txn.rollback()
