"""The data types of the Raft simulator: a node, its state machine, planted bugs and the report of a run."""

import struct
import zlib
from collections.abc import Callable
from dataclasses import dataclass, field

from nokv.cluster.raft import ConfState, Message, RawNode
from nokv.cluster.raft.core import RaftCore
from nokv.testing.histories.linearizability import Operation
from tests.sim.disk import NodeDisk, Stored, Violation
from tests.support.fakes.history import Call

__all__ = [
    "ELECTION",
    "ELECTION_TICKS",
    "HEARTBEAT_TICKS",
    "KEYS",
    "PLAIN",
    "REQUEST",
    "TICK",
    "Bugs",
    "Machine",
    "Pending",
    "SimNode",
    "SimReport",
    "Violation",
]

TICK = 100
ELECTION_TICKS = 10
HEARTBEAT_TICKS = 2
ELECTION = TICK * ELECTION_TICKS
KEYS = 3
"""The number of registers. The last one is the plain register."""
PLAIN = KEYS - 1
"""The register without versions, whose history can be explained only by the order of its operations."""
REQUEST = struct.Struct("<IIB I")


@dataclass(slots=True)
class Bugs:
    """The changes of a planted bug outside the state machine, and the class that replaces the state machine."""

    core: type[RaftCore] = RaftCore
    node: type[RawNode] = RawNode
    never_sync_votes: bool = False
    answer_before_sync: bool = False
    restart_forgets_vote: bool = False
    restart_forgets_members: bool = False
    lies: tuple[str, ...] = ()
    """Kinds of disk operations that are skipped."""
    recover_without_sync: bool = False
    log_before_data: bool = False
    """When a snapshot is installed, the log drops the replaced entries before the snapshot's data is durable."""
    start_over_when_damaged: bool = False
    """A storage that fails to open is wiped, and the node continues as if it were new."""
    lease: bool = False
    """The bug needs a schedule with lease reads."""
    storm: bool = False
    """The bug needs a schedule with fast leader changes and slow links."""
    echo: bool = False
    """The bug needs a schedule in which a leader is re-elected and receives late responses from its old term."""
    learners: bool = False
    """The bug needs a schedule in which leaders are partitioned off together with learners."""
    left_behind: bool = False
    """The bug needs a schedule in which a quiet leader is isolated and does not notice."""
    joint: bool = False
    """The bug needs a schedule with membership changes."""
    clocks_run_wild: bool = False
    """Clocks differ by more than a lease allows for."""
    restart_forgets_promise: bool = False
    clock_counts_ticks: bool = False
    """The lease clock stops while the process is paused."""
    quiet: bool = False
    """The bug needs a schedule with hibernation."""
    deaf_host: bool = False


@dataclass(slots=True)
class SimReport:
    seed: int
    trace: int
    events: int
    faults: dict[str, int]
    operations: int
    entries: int
    healed_after: int

    def __str__(self) -> str:
        return f"{self.events} events, {self.entries} entries, healed after {self.healed_after} ticks/100"


@dataclass(slots=True)
class Pending:
    """An operation that a client waits for."""

    process: int
    number: int
    key: int
    value: int | None
    operation: Operation
    deadline: int
    plain: Call | None = None
    """For the plain register, the call in its separate history."""


class Machine:
    """The replicated registers: (value, version) per key, and the last request of each client (requests may repeat)."""

    __slots__ = ("answers", "registers")

    def __init__(self) -> None:
        self.registers: list[tuple[int, int]] = [(0, 0)] * KEYS
        self.answers: dict[int, int] = {}

    def apply(self, data: bytes) -> tuple[int, int, int] | None:
        """Apply an entry and return (process, number, version), or None if it is empty or a duplicate."""
        if not data:
            return None
        process, number, key, value = REQUEST.unpack(data)
        if self.answers.get(process, 0) >= number:
            return None
        version = self.registers[key][1] + 1
        self.registers[key] = (value, version)
        self.answers[process] = number
        return process, number, version

    def dump(self) -> bytes:
        return repr((self.registers, self.answers)).encode()

    @classmethod
    def load(cls, data: bytes) -> Machine:
        machine = cls()
        if data:
            # The data always comes from `dump` in this process.
            registers, answers = data.decode().split("], {", 1)
            numbers = [int(n) for n in registers.replace("([", "").replace("(", "").replace(")", "").split(",")]
            machine.registers = list(zip(numbers[::2], numbers[1::2], strict=True))
            pairs = answers.rstrip("})")
            machine.answers = dict(tuple(map(int, pair.split(":"))) for pair in pairs.split(",") if pair)  # type: ignore[misc]
        return machine

    def digest(self) -> int:
        return zlib.crc32(repr(self.registers).encode())


@dataclass(slots=True)
class SimNode:
    id: int
    disk: NodeDisk
    promised: Stored | None = None
    """The state that the previous process believed to be durable, on a disk whose syncs lied."""
    rots: bool = False
    """Corrupt some bytes before the next start."""
    damaged: bool = False
    """The node must stay down, because its storage failed to open or lost durable state."""
    raw: RawNode | None = None
    machine: Machine = field(default_factory=Machine)
    applied: int = 0
    applied_term: int = 0
    conf_state: ConfState = field(default_factory=ConfState)
    life: int = 0
    """The number of starts. Events from before the last start are ignored."""
    paused_until: int = 0
    held: list[Callable[[], None]] = field(default_factory=list)
    tick_interval: int = TICK
    """The true length of a tick, which the node's own clock measures as `TICK`."""
    wild_interval: int = 0
    """Overrides `tick_interval` for the lease clock only, to make it drift beyond its bound."""
    ticks: int = 0
    busy: bool = False
    """A Ready was taken and is not done yet."""
    reads: dict[bytes, Pending] = field(default_factory=dict)
    confirmed: list[tuple[int, Pending]] = field(default_factory=list)
    puts: dict[tuple[int, int], Pending] = field(default_factory=dict)
    append_work: list[Message] = field(default_factory=list)
    apply_work: list[Message] = field(default_factory=list)
    seen_term: int = 0
    seen_commit: int = 0
    checked_commit: int = 0
