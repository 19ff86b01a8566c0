"""MemberState, the state of one member and its outgoing messages.

All parts of the state machine share one instance. State that only one part needs stays in that part.
"""

from typing import NamedTuple

from nokv.cluster.raft.config import RaftConfig, RaftLogger
from nokv.cluster.raft.log import RaftLog
from nokv.cluster.raft.progress import ProgressMap
from nokv.cluster.raft.quorum import Configuration
from nokv.cluster.raft.storage import LogStorage
from nokv.cluster.raft.types import NO_NODE, Activity, HardState, Message, MessageType, NodeRole, ReadState
from nokv.errors import InvariantError

# A module global is faster to look up than a class attribute, and these are compared for every message.
_APP_RESP = MessageType.APP_RESP
_VOTE_ANSWERS = frozenset({MessageType.VOTE_RESP, MessageType.PRE_VOTE_RESP})
_WITHOUT_OWN_TERM = frozenset({MessageType.VOTE, MessageType.PRE_VOTE, MessageType.PROP, MessageType.READ_INDEX})


class ElectionCause(NamedTuple):
    """The cause of the election for `term`. `reason` is the text of the caller that has asked for it, if one has."""

    term: int = 0
    is_transfer: bool = False
    reason: bytes = b""


class _NoLogger:
    """Discards log lines. Callers still format them, so a healthy group must log nothing per write, read or tick."""

    def debug(self, text: str, /) -> None: ...

    info = warning = error = debug


class MemberState:
    """The variables of figure 2 of the Raft paper, the timers, and the output that waits for the next Ready.

    Only `term`, `vote` and the log survive a crash. `vote` and `leader` refer to the current term, and are NO_NODE if
    the member has not voted or knows no leader.
    """

    __slots__ = (
        "activity",
        "after_append",
        "config",
        "election_cause",
        "election_elapsed",
        "heartbeat_elapsed",
        "id",
        "idle_ticks",
        "is_learner",
        "lead_transferee",
        "leader",
        "log",
        "logger",
        "lost_quorum_term",
        "membership",
        "messages",
        "now_ns",
        "own_appends",
        "pending_conf_index",
        "progress",
        "promised_until_ns",
        "read_states",
        "role",
        "term",
        "transfer_reason",
        "transfer_sent",
        "vote",
    )

    def __init__(self, config: RaftConfig, storage: LogStorage) -> None:
        self.id = config.id
        self.config = config
        self.logger: RaftLogger = config.logger if config.logger is not None else _NoLogger()
        self.log = RaftLog(storage, config.logger, config.max_committed_size_per_ready or config.max_size_per_msg)
        self.term = 0
        self.vote = NO_NODE
        self.leader = NO_NODE
        self.role = NodeRole.FOLLOWER
        self.activity = Activity.AWAKE
        # The membership. Except on the leader, only the keys of `progress` matter.
        self.membership = Configuration()
        self.progress = ProgressMap()
        self.is_learner = False
        self.pending_conf_index = 0  # The log may contain a membership change up to this index.
        # Tick counters.
        self.election_elapsed = 0
        self.heartbeat_elapsed = 0
        self.idle_ticks = 0  # ticks since the leader last had work
        # The driver's clock for the current call (0 if it gave none), and the time until which this member has promised
        # a leader with a read lease not to vote.
        self.now_ns = 0
        self.promised_until_ns = config.promised_until_ns
        # Leader transfer. Once MsgTimeoutNow has been sent, the target may be elected at any time.
        self.lead_transferee = NO_NODE
        self.transfer_sent = False
        # Records for the driver's diagnostics. No decision depends on them.
        self.transfer_reason = b""
        self.election_cause = ElectionCause()  # of the last election in which this member took part
        self.lost_quorum_term = 0  # the last term in which it stepped down because no quorum answered
        # Output for the next Ready.
        self.messages: list[Message] = []
        self.after_append: list[Message] = []
        self.own_appends: list[int] = []  # the last index of each append of this leader, to acknowledge when durable
        self.read_states: list[ReadState] = []

    @property
    def promised(self) -> bool:
        """True while this member has promised a leader with a read lease not to vote."""
        return self.now_ns < self.promised_until_ns

    def hard_state(self) -> HardState:
        return HardState(self.term, self.vote, self.log.committed)

    def grace_ticks(self) -> int:
        """Return the ticks by which this member postpones a campaign against its present leader."""
        grace_ticks = self.config.grace_ticks
        return grace_ticks(self.leader) if grace_ticks is not None and self.leader != NO_NODE else 0

    def send(self, message: Message) -> None:
        """Queue `message` for the next Ready, and fill in its sender and term.

        A vote or an acknowledgement of entries goes to `after_append`, and leaves only after the sync. If it left
        earlier and this member crashed, the member could vote twice in a term, or lose an entry that the leader has
        counted towards a commit (thesis, section 3.8).
        """
        kind = message.type
        if message.sender == NO_NODE:
            message.sender = self.id
        if kind is _APP_RESP:
            message.term = self.term
            self.after_append.append(message)
        elif kind in _VOTE_ANSWERS:
            # The caller has set the term, which for a granted pre-vote is not this member's own.
            self.after_append.append(message)
        else:
            # Vote requests already carry their own term, and forwarded proposals and reads have none.
            if kind not in _WITHOUT_OWN_TERM:
                message.term = self.term
            if message.to == self.id:
                raise InvariantError(f"{kind.label} must not be addressed to its sender")
            self.messages.append(message)
