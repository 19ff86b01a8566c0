"""Describes Raft log records for `nokv.engine.tools.inspect`, which reads the WAL that contains them."""

from nokv._ext.cluster.raftcodec import RECORD_ENTRIES, RECORD_HARD_STATE, RECORD_MARK, RECORD_REMOVED
from nokv.cluster.multiraft.wire import CODEC
from nokv.engine.tools.reports import RecordDetails
from nokv.errors import Corruption

RECORD_NAMES = {
    RECORD_ENTRIES: "raft-entries",
    RECORD_HARD_STATE: "raft-hard-state",
    RECORD_MARK: "raft-mark",
    RECORD_REMOVED: "raft-removed",
}


def describe_record(kind: int, payload: bytes) -> RecordDetails:
    """Return a record's type, group and range of entries, but never the entries' data."""
    details: RecordDetails = {"name": RECORD_NAMES.get(kind, "unknown")}
    try:
        group, _op, _metadata, _state, entries = CODEC.decode_record(kind, payload)
    except Corruption:
        return {**details, "readable": False}
    details["group"] = group
    if entries:
        details |= {"entries": len(entries), "first_index": entries[0].index, "last_index": entries[-1].index}
    return details
