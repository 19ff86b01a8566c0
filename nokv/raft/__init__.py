"""The Raft consensus state machine, following Ongaro's thesis and the RawNode interface of etcd-io/raft.

Pure: it uses no asyncio, gRPC, protobuf, threads, clock, randomness or files. It implements elections, log replication,
membership changes and linearizable reads, and a driver supplies storage, network and time. Read `rawnode.py` first,
then `core.py`.
"""

from __future__ import annotations

from nokv.raft.confchange import (
    ConfChange,
    ConfChangeKind,
    ConfChangeTransition,
    ConfChangeV2,
    SingleChange,
    decode_conf_change,
    encode_conf_change,
)
from nokv.raft.config import RaftConfig, RaftLogger, ReadMode
from nokv.raft.errors import (
    Compacted,
    ConfChangeError,
    LogLost,
    LogUnavailable,
    PeerNotFound,
    ProposalDropped,
    SnapshotTemporarilyUnavailable,
    StepLocalMessage,
    StepRejected,
    StorageError,
)
from nokv.raft.rawnode import RaftStatus, RawNode
from nokv.raft.storage import LogStorage
from nokv.raft.types import (
    ConfState,
    Entry,
    EntryKind,
    HardState,
    Message,
    MessageType,
    NodeRole,
    RaftSnapshot,
    ReadState,
    Ready,
    SnapshotMetadata,
    SoftState,
)

__all__ = [
    "Compacted",
    "ConfChange",
    "ConfChangeError",
    "ConfChangeKind",
    "ConfChangeTransition",
    "ConfChangeV2",
    "ConfState",
    "Entry",
    "EntryKind",
    "HardState",
    "LogLost",
    "LogStorage",
    "LogUnavailable",
    "Message",
    "MessageType",
    "NodeRole",
    "PeerNotFound",
    "ProposalDropped",
    "RaftConfig",
    "RaftLogger",
    "RaftSnapshot",
    "RaftStatus",
    "RawNode",
    "ReadMode",
    "ReadState",
    "Ready",
    "SingleChange",
    "SnapshotMetadata",
    "SnapshotTemporarilyUnavailable",
    "SoftState",
    "StepLocalMessage",
    "StepRejected",
    "StorageError",
    "decode_conf_change",
    "encode_conf_change",
]
