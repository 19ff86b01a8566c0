"""The Raft consensus state machine, following Ongaro's thesis and the RawNode interface of etcd-io/raft.

Pure: it uses no asyncio, gRPC, protobuf, threads, clock, randomness or files. It implements elections, log replication,
membership changes and linearizable reads, and a driver supplies storage, network and time. Read `rawnode.py` first,
then `core.py`.

One write passes through the package like this:

1. The driver calls `RawNode.propose`. The leader appends an entry to the unstable part of its log (`log.py`), and
   queues a MsgApp for each member whose `Progress` allows one (`replication.py`, `progress.py`).
2. The next Ready has the entry and these messages. The driver writes the entry and sends the messages.
3. Each follower checks that the entry continues its log. Its own Ready has the entry and a MsgAppResp, which its driver
   sends after the sync.
4. When a quorum has the entry durably (`quorum.py`), the leader raises its commit index.
5. The next Ready lists the entry as committed, and the driver applies it. The followers do the same when a later
   message brings them the commit index.

"The paper" in comments is "In Search of an Understandable Consensus Algorithm" (extended version) by Diego Ongaro and
John Ousterhout. "The thesis" is Ongaro's "Consensus: Bridging Theory and Practice".
"""

from nokv.cluster.raft.confchange import (
    ConfChange,
    ConfChangeKind,
    ConfChangeTransition,
    ConfChangeV2,
    SingleChange,
    decode_conf_change,
    encode_conf_change,
)
from nokv.cluster.raft.config import RaftConfig, RaftLogger, ReadMode
from nokv.cluster.raft.errors import (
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
from nokv.cluster.raft.rawnode import RaftStatus, RawNode
from nokv.cluster.raft.storage import LogStorage
from nokv.cluster.raft.types import (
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
