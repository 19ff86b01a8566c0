"""Percolator's data model over an engine snapshot and a batch: the key codec, the reader, and the transaction steps.

This package defines how versions, locks and values are stored in the families `lock`, `write` and `default`, and the
fallback to plain records that makes promoted data readable. Pure. Timestamps and routing are handled elsewhere. Read
`steps.py` first, and then `reader.py`.
"""

from nokv.cluster.mvcc.reader import (
    FAMILY_DEFAULT,
    FAMILY_LOCK,
    FAMILY_PLAIN,
    FAMILY_WRITE,
    MVCC_FAMILIES,
    TS_MAX,
    MvccReader,
)

__all__ = [
    "FAMILY_DEFAULT",
    "FAMILY_LOCK",
    "FAMILY_PLAIN",
    "FAMILY_WRITE",
    "MVCC_FAMILIES",
    "TS_MAX",
    "MvccReader",
]
