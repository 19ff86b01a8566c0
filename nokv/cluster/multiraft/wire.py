"""Encodes Raft messages and log records, by binding the compiled codec to the classes of `nokv.cluster.raft`.

Pure: it does no IO, and any thread may use it. The layouts are in docs/internals/formats/raft_message.md and
raft_log.md.
"""

from nokv._ext.cluster.raftcodec import BATCH_BYTES_MAX, BATCH_ENTRIES_MAX, RaftCodec
from nokv.cluster.raft.types import (
    ConfState,
    Entry,
    EntryKind,
    HardState,
    Message,
    MessageType,
    RaftSnapshot,
    SnapshotMetadata,
)

__all__ = ["BATCH_BYTES_MAX", "CODEC", "GroupMessage", "decode_messages", "encode_messages", "message_bytes"]

GroupMessage = tuple[int, Message]
"""A Raft message with the id of its group."""

REMOTE_TYPES = frozenset(
    {
        MessageType.PROP,
        MessageType.APP,
        MessageType.APP_RESP,
        MessageType.VOTE,
        MessageType.VOTE_RESP,
        MessageType.SNAP,
        MessageType.HEARTBEAT,
        MessageType.HEARTBEAT_RESP,
        MessageType.TRANSFER_LEADER,
        MessageType.TIMEOUT_NOW,
        MessageType.READ_INDEX,
        MessageType.READ_INDEX_RESP,
        MessageType.PRE_VOTE,
        MessageType.PRE_VOTE_RESP,
    }
)
"""The message types that are sent between processes. The decoder rejects all others."""

# Estimates of the encoded size of a message and of an entry, without their data.
MESSAGE_BYTES_FIXED = 64
ENTRY_BYTES_FIXED = 24
# The overhead of the largest number of entries must not fill a batch by itself.
assert BATCH_ENTRIES_MAX * ENTRY_BYTES_FIXED < BATCH_BYTES_MAX

CODEC = RaftCodec(
    message=Message,
    entry=Entry,
    snapshot=RaftSnapshot,
    metadata=SnapshotMetadata,
    conf_state=ConfState,
    hard_state=HardState,
    # The decoder indexes these two tuples with the encoded number, and rejects a number for which it finds None.
    message_types=tuple(
        MessageType(number) if MessageType(number) in REMOTE_TYPES else None for number in range(max(MessageType) + 1)
    ),
    entry_kinds=tuple(EntryKind(number) for number in range(max(EntryKind) + 1)),
)


def encode_messages(messages: list[GroupMessage]) -> bytes:
    """Encode messages as one payload. Raises ValueError for a local-only message or an exceeded limit."""
    return CODEC.encode_messages(messages)


decode_messages = CODEC.decode_messages
"""Decodes the output of `encode_messages`. Anything else raises Corruption, which names the offset and the field."""


def message_bytes(message: Message) -> int:
    """Estimate the encoded size of a message, for the limits of queues."""
    total = MESSAGE_BYTES_FIXED + len(message.context)
    for entry in message.entries:
        total += len(entry.data) + ENTRY_BYTES_FIXED
    if message.snapshot is not None:
        total += len(message.snapshot.data)
    return total
