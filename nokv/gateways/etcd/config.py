"""The configuration of one member."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from nokv.cluster.multiraft.endpoint import timeout_scale
from nokv.cluster.multiraft.membership.decide import node_of
from nokv.engine.options import Options
from nokv.errors import UsageError
from nokv.gateways.etcd.web_tokens import WebTokens
from nokv.rpc.tls import Tls, split_address

REQUEST_BYTES_LIMIT = 32 << 20


@dataclass(frozen=True, slots=True)
class Listener:
    address: str
    tls: Tls | None


@dataclass(frozen=True, slots=True)
class Urls:
    """A member's addresses as given by etcd's flags.

    `initial` maps member names to peer addresses, and matters only until this member belongs to a cluster. If
    `existing` is true, it never founds a cluster.
    """

    clients: list[Listener]
    peers: list[Listener]
    client_urls: list[str]
    peer_address: str
    initial: dict[str, str]
    existing: bool
    keeps_address: bool = False
    """True if `peer_address` is only a default, so that a member of a cluster keeps the address that it has there."""
    peer_tls: Tls | None = None
    """The certificates for calls to https:// URLs, even if this member's own peer URL is http://."""
    schemes: dict[str, str] = field(default_factory=dict)
    """The scheme that --initial-cluster gives for each address."""


@dataclass(slots=True)
class EtcdConfig:
    """The settings of one member.

    `peers` maps the id of each member, including this one, to its peer address. It is empty if the member is alone or
    its directory already knows the others. If this member's peer port differs from that of `address`, only the peer
    port serves other members.
    """

    node_id: int
    address: str
    workdir: str
    peers: Mapping[int, str] = field(default_factory=dict)
    joins: bool = False
    """True if it joins a running cluster, so that it never founds one."""
    forces_new_cluster: bool = False
    """True if it leaves its cluster at the start, and founds a new one with the same data."""
    name: str = ""
    quota_bytes: int = 2 << 30
    request_bytes_max: int = 1536 << 10
    txn_operations_max: int = 128
    keep_revisions: int = 0
    """The number of revisions that automatic compaction keeps, or 0 to turn it off."""
    keep_revisions_interval_s: float = 0.0
    """The time between these compactions. With 0, one begins whenever the history is a tenth too long."""
    progress_interval_s: float = 600.0
    tick_interval_s: float = 0.05
    election_ticks: int = 10
    heartbeat_ticks: int = 2
    log_bytes_max: int = 16 << 20
    """A larger Raft log is truncated to half this size. A member that is further behind gets a snapshot."""
    apply_slice_cost: int = 1000
    """An entry that touches more than about this many keys is applied over several event-loop iterations."""
    engine_options: Options = field(default_factory=lambda: Options())
    urls: Urls | None = None
    """If set, this replaces `address`, and the server derives `node_id`, `peers` and `joins` when it starts."""
    metrics: list[Listener] = field(default_factory=list)
    """Additional listeners that serve only the metrics and health probes."""
    token: str = ""
    """Members with different tokens do not form a cluster."""
    keep_s: float = 0.0
    """The age in seconds beyond which the leader compacts revisions, or 0 to turn that off."""
    checks_hashes: bool = False
    """Whether to compare the data with that of the other members at the start."""
    certificate_users: bool = True
    """Whether a client without a token is treated as the user named in its certificate."""
    serves_json: bool = True
    token_idle_s: float = 300.0
    web_tokens: WebTokens | None = None
    """If set, this replaces the simple tokens."""
    bcrypt_cost: int = 10

    @property
    def timeout_scale(self) -> float:
        return timeout_scale(self.tick_interval_s, self.election_ticks)

    def validate(self) -> None:
        """Raise UsageError if the settings contradict each other or are out of range."""
        for node_id, address in ((self.node_id, self.address), *self.peers.items()):
            split_address(address)
            if node_id <= 0 or node_id != node_of(node_id):  # The higher bits of a peer id are not for the operator.
                raise UsageError(f"{node_id} is not a member id", hint="ids are positive and below 2^40")
        if self.peers and self.node_id not in self.peers:
            hint = f"add --peer {self.node_id}={self.address}, or give the right --node-id"
            raise UsageError(f"--peer does not name this member, {self.node_id}", hint=hint)
        if len(set(self.peers.values())) < len(self.peers):
            raise UsageError("two members have the same address")
        if self.joins and len(self.peers) < 2:
            raise UsageError("--join needs a member to ask", hint="--peer ID=HOST:PORT of one that runs")
        if not 0 < self.request_bytes_max <= REQUEST_BYTES_LIMIT:
            raise UsageError(f"the limit of a request must be between 1 and {REQUEST_BYTES_LIMIT} bytes")
