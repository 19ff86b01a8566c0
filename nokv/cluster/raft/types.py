"""The values of the Raft protocol: entries, messages, states, snapshots and Ready.

Classes that are created once per entry or message are not frozen, because freezing triples the cost of creation. Treat
them as read-only once they have been passed on. Enum values are stored and sent, so they must never change.
"""

import enum
from dataclasses import dataclass, field

NO_NODE = 0
"""The node id that stands for no leader or no vote."""
NO_LIMIT = (1 << 63) - 1
TERM_JUMP = 1_000_000
"""A recovery of a region raises its term by at least this much, far more than elections do."""
LOCAL_APPEND_THREAD = (1 << 64) - 1
"""With asynchronous storage writes, the address of the local thread that handles MsgStorageAppend."""
LOCAL_APPLY_THREAD = (1 << 64) - 2
"""With asynchronous storage writes, the address of the local thread that handles MsgStorageApply."""


class EntryKind(enum.IntEnum):
    """The kind of an entry. Raft does not look into the data of a NORMAL one, and the others change the members."""

    NORMAL = 0
    CONF_CHANGE = 1
    CONF_CHANGE_V2 = 2


class MessageType(enum.IntEnum):
    """The types of messages, named as in etcd-io/raft. A local message never crosses the network."""

    HUP = 0  # local: start an election
    BEAT = 1  # local: send heartbeats now
    PROP = 2  # append these entries; a follower forwards it to the leader
    APP = 3  # the paper's AppendEntries
    APP_RESP = 4
    VOTE = 5  # the paper's RequestVote
    VOTE_RESP = 6
    SNAP = 7  # the paper's InstallSnapshot, which is answered with APP_RESP
    HEARTBEAT = 8
    HEARTBEAT_RESP = 9
    UNREACHABLE = 10  # local: messages to the member `sender` were probably lost
    SNAP_STATUS = 11  # local: the snapshot for the member `sender` has arrived, or with `reject` has failed
    CHECK_QUORUM = 12  # local: step down unless a quorum has answered recently
    TRANSFER_LEADER = 13  # hand the leadership over to the member `sender`
    TIMEOUT_NOW = 14  # from the leader to its successor: campaign at once
    READ_INDEX = 15  # ask for the index at which a read is linearizable
    READ_INDEX_RESP = 16
    PRE_VOTE = 17  # ask whether the receiver would vote, without changing any term
    PRE_VOTE_RESP = 18
    STORAGE_APPEND = 19  # local: work for the append thread
    STORAGE_APPEND_RESP = 20
    STORAGE_APPLY = 21  # local: work for the apply thread
    STORAGE_APPLY_RESP = 22
    FORGET_LEADER = 23  # local: the leader is known to be gone

    @property
    def label(self) -> str:
        """The conventional name of the type, such as "MsgAppResp"."""
        return _LABELS[self]


_LABELS = {kind: "Msg" + kind.name.title().replace("_", "") for kind in MessageType}


class Activity(enum.IntEnum):
    """Whether a member is awake or quiet (hibernating). See `quiet.py`."""

    AWAKE = 0
    QUIET_LEADER = 1
    QUIET_FOLLOWER = 2


class NodeRole(enum.IntEnum):
    """A member's role in its current term. A pre-candidate is still asking whether it could win the next one."""

    FOLLOWER = 0
    CANDIDATE = 1
    LEADER = 2
    PRE_CANDIDATE = 3

    @property
    def label(self) -> str:
        return _ROLE_LABELS[self]


_ROLE_LABELS = {
    NodeRole.FOLLOWER: "StateFollower",
    NodeRole.CANDIDATE: "StateCandidate",
    NodeRole.LEADER: "StateLeader",
    NodeRole.PRE_CANDIDATE: "StatePreCandidate",
}


ROLE_TRANSITIONS: dict[tuple[NodeRole, NodeRole], str] = {
    (NodeRole.FOLLOWER, NodeRole.PRE_CANDIDATE): "election timeout, with pre-vote",
    (NodeRole.FOLLOWER, NodeRole.CANDIDATE): "election timeout, or a leader hands over",
    (NodeRole.FOLLOWER, NodeRole.FOLLOWER): "a higher term",
    (NodeRole.PRE_CANDIDATE, NodeRole.PRE_CANDIDATE): "election timeout",
    (NodeRole.PRE_CANDIDATE, NodeRole.CANDIDATE): "a quorum would vote for it",
    (NodeRole.PRE_CANDIDATE, NodeRole.FOLLOWER): "a leader, a higher term, or a quorum against it",
    (NodeRole.CANDIDATE, NodeRole.PRE_CANDIDATE): "election timeout, with pre-vote",
    (NodeRole.CANDIDATE, NodeRole.CANDIDATE): "election timeout",
    (NodeRole.CANDIDATE, NodeRole.LEADER): "a quorum of votes",
    (NodeRole.CANDIDATE, NodeRole.FOLLOWER): "a leader, a higher term, or a quorum against it",
    (NodeRole.LEADER, NodeRole.FOLLOWER): "a higher term, no active quorum, or its removal",
}
"""The legal role transitions and their causes. A table in docs/internals/raft.md is generated from this."""


@dataclass(slots=True)
class Entry:
    """An entry of the log. A proposal has term and index 0 until the leader appends it."""

    term: int
    index: int
    kind: EntryKind = EntryKind.NORMAL
    data: bytes = b""


@dataclass(slots=True)
class HardState:
    """The state that must survive a crash, in addition to the log.

    `term` and `vote` keep a member from voting twice in a term, and must be synced before it answers. `commit` only
    spares it from learning that index again, and may lag.
    """

    term: int = 0
    vote: int = NO_NODE
    commit: int = 0


@dataclass(slots=True)
class SoftState:
    """The current leader and this node's role. It is not persisted."""

    leader: int
    role: NodeRole


@dataclass(slots=True)
class ConfState:
    """The membership of a group, in the form in which it is stored and sent. See `quorum.Configuration`.

    In a joint configuration, `voters_outgoing` is the old set of voters.
    """

    voters: tuple[int, ...] = ()
    learners: tuple[int, ...] = ()
    voters_outgoing: tuple[int, ...] = ()
    learners_next: tuple[int, ...] = ()
    auto_leave: bool = False


@dataclass(slots=True)
class SnapshotMetadata:
    """The last entry that a snapshot covers, and the membership as of that entry."""

    index: int = 0
    term: int = 0
    conf_state: ConfState = field(default_factory=ConfState)


@dataclass(slots=True)
class RaftSnapshot:
    """The state up to and including `metadata.index`. `data` is opaque to Raft."""

    metadata: SnapshotMetadata
    data: bytes = b""


@dataclass(slots=True)
class Message:
    """A message between members, or a local request. As in etcd-io/raft, one class serves all types.

    The meaning of `index` and `log_term` depends on the type:

    - APP: the entry just before `entries`, which the follower must have.
    - APP_RESP: `index` is the last entry that matches. With `reject` it is the `index` of the refused APP, and
      `reject_hint` and `log_term` name the last entry that may match.
    - VOTE and PRE_VOTE: the candidate's last entry. `reject_hint` is the term of the entry at `commit`.
    - HEARTBEAT: the leader's last entry if this is a quiet notice, and otherwise 0.
    - HEARTBEAT_RESP: `index` is the duration of a promise not to vote, in nanoseconds.
    - READ_INDEX_RESP: `index` is the read index.

    Only STORAGE_APPEND uses `vote`, and only the messages to the storage threads have `responses`.
    """

    type: MessageType
    to: int = NO_NODE
    sender: int = NO_NODE
    term: int = 0
    log_term: int = 0
    index: int = 0
    entries: list[Entry] = field(default_factory=list)
    commit: int = 0
    vote: int = NO_NODE
    snapshot: RaftSnapshot | None = None
    reject: bool = False
    reject_hint: int = 0
    context: bytes = b""
    responses: list[Message] = field(default_factory=list)


@dataclass(slots=True)
class ReadState:
    """The read that was requested with `context` is linearizable once this node has applied `index`."""

    index: int
    context: bytes


@dataclass(slots=True)
class Ready:
    """A batch of work for the driver, to be done in this order (docs/internals/raft.md):

    - Persist `snapshot`, `entries` and `hard_state`. Sync if `must_sync` is set or there is a snapshot.
    - Send `messages`. A leader may send its MsgApp before the sync, but all other messages must wait for it.
    - Apply `snapshot` and then `committed_entries`, calling `apply_conf_change` for each configuration change.
    - Call `advance(ready)`.
    """

    soft_state: SoftState | None = None
    hard_state: HardState | None = None
    entries: list[Entry] = field(default_factory=list)
    snapshot: RaftSnapshot | None = None
    committed_entries: list[Entry] = field(default_factory=list)
    messages: list[Message] = field(default_factory=list)
    read_states: list[ReadState] = field(default_factory=list)
    must_sync: bool = False
