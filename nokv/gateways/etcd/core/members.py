"""The roster, which lists the members that the cluster should have, and its alarms.

Requests change the roster. The leader then changes Raft's membership one step at a time until the two agree
(`nokv/cluster/multiraft/membership/leader.py`).
"""

from dataclasses import dataclass, field

from nokv.cluster.multiraft.membership.decide import next_peer_id
from nokv.gateways.etcd import errors

NO_SPACE, CORRUPT = 1, 2  # the kinds of alarms, by etcd's AlarmType
LEARNERS_MAX = 1


@dataclass(slots=True)
class Member:
    """One member in the roster.

    `peer_id` is its id in Raft. It is 0 until the member has started, and changes each time the member loses its log.
    `directory` is the random id of its directory.
    """

    peer_address: str
    peer_id: int = 0
    learner: bool = False
    directory: str = ""
    name: str = ""
    client_address: str = ""
    client_urls: list[str] = field(default_factory=list)
    """If not empty, these replace `client_address`."""
    peer_scheme: str = ""
    """Either http or https. It is empty in a roster that release 0.3.0 has stored."""


@dataclass(slots=True)
class Roster:
    """The members and alarms of the cluster. A method that raises changes nothing.

    `removed` has the last peer id of each former member. `origin` is the digest of the imported data with which the
    cluster was founded. An alarm is a (member id, kind) pair.
    """

    cluster_id: int = 0
    origin: str = ""
    members: dict[int, Member] = field(default_factory=dict)
    removed: dict[int, int] = field(default_factory=dict)
    alarms: list[tuple[int, int]] = field(default_factory=list)

    def member(self, node_id: int) -> Member:
        if node_id not in self.members:
            raise errors.MEMBER_NOT_FOUND()
        return self.members[node_id]

    def found(self, cluster_id: int, addresses: dict[int, str]) -> None:
        """Set the cluster id and the first members. Only the first such command counts."""
        if not self.cluster_id:
            self.cluster_id = cluster_id
            self.members = {node_id: Member(address, node_id) for node_id, address in sorted(addresses.items())}

    def add(self, address: str, learner: bool) -> None:
        """Add a member under an id that has never been used."""
        self._check_free(address, 0)
        if learner and sum(member.learner for member in self.members.values()) >= LEARNERS_MAX:
            raise errors.TOO_MANY_LEARNERS()
        node_id = max((0, *self.members, *self.removed)) + 1
        self.members[node_id] = Member(address, learner=learner)

    def remove(self, node_id: int) -> None:
        """Remove a member, unless no other voter has ever started."""
        member = self.member(node_id)
        if not any(other.peer_id and not other.learner for other in self.members.values() if other is not member):
            raise errors.NOT_ENOUGH_STARTED()
        self.removed[node_id] = self.members.pop(node_id).peer_id

    def move(self, node_id: int, address: str) -> None:
        member = self.member(node_id)
        self._check_free(address, node_id)
        member.peer_address = address

    def promote(self, node_id: int) -> None:
        if not self.member(node_id).learner:
            raise errors.NOT_LEARNER()
        self.members[node_id].learner = False

    def publish(self, node_id: int, announced: Member) -> None:
        """Record the name and addresses that a started member announces."""
        member = self.member(node_id)
        if member.peer_id == announced.peer_id:  # Otherwise the member has been replaced since.
            announced.learner = member.learner
            self.members[node_id] = announced

    def join(self, node_id: int, old_peer_id: int, address: str, directory: str) -> None:
        """Give a new peer id to a member with an empty log, so that its old votes and acknowledgements do not count."""
        member = self.member(node_id)
        if member.peer_id == old_peer_id:  # Otherwise another request to join has come first.
            member.peer_id = next_peer_id(old_peer_id) if old_peer_id else node_id
            member.peer_address, member.directory = address, directory

    def set_alarm(self, node_id: int, kind: int, active: bool) -> None:
        before = set(self.alarms)
        self.alarms = sorted(before | {(node_id, kind)} if active else before - {(node_id, kind)})

    def has_alarm(self, kind: int) -> bool:
        return any(kind == raised for _, raised in self.alarms)

    def _check_free(self, address: str, node_id: int) -> None:
        """Raise an error if a member other than `node_id` has this peer address."""
        if any(member.peer_address == address for other, member in self.members.items() if other != node_id):
            raise errors.PEER_URL_EXISTS()
