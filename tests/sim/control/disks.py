"""Faults of a meta-root's identity: a new disk, an old copy, a copy beside the original, a new address, a non-member.

Only one member at a time loses data, and only while all three vote, because Raft does not tolerate more. A backup is
restored only when the others know of a later incarnation, because until then it looks like the disk after a power cut.
"""

import random
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from nokv.cluster.metaroot.client import RootClient
from nokv.cluster.metaroot.events import StoreJoined
from nokv.cluster.multiraft.membership.directory import read_incarnations
from nokv.errors import MemberRefused, NoKVError
from nokv.rpc.client import with_cluster
from nokv.rpc.cluster import ClusterId
from nokv.rpc.region import Store
from tests.sim.control.host import Life, discard
from tests.sim.control.node import RootProcess
from tests.sim.values import Violation
from tests.support.fakes.files import CrashFiles

if TYPE_CHECKING:
    from tests.sim.control.world import ControlSim

STRANGE_STORE = 66_666
TWIN_S = 2.0


def copied(files: CrashFiles, seed: int) -> CrashFiles:
    """Return a file-by-file copy of a running machine's disk, in which every file has a new inode."""
    copy = files.crash_clone("process", seed=seed)
    seen: set[int] = set()
    folders: list[Any] = [copy._root]
    while folders:
        folder = folders.pop()
        for node in (*folder.names.values(), *folder.durable.values()):
            if id(node) in seen:
                continue
            seen.add(id(node))
            if hasattr(node, "names"):
                folders.append(node)
            else:
                node.serial += 1 << 40
    return copy


def is_outdated(backup: CrashFiles, workdir: str, node_id: int, others: Iterable[CrashFiles]) -> bool:
    """Return True if the disks of all other members know of a later incarnation than that of this backup."""
    own = read_incarnations(workdir, backup).own
    return all(read_incarnations(workdir, _idle(files)).others.get(node_id, ("", 0))[1] > own for files in others)


def _idle(files: CrashFiles) -> CrashFiles:
    """Return a clone to read from, so that no crash point of the original is used up."""
    return files.crash_clone("process", seed=0)


class DiskFaults:
    """Injects these faults. It has its own random generator, so that it does not change the other faults' schedules."""

    def __init__(self, sim: ControlSim) -> None:
        self.sim = sim
        self.random = random.Random(sim.seed + 1_000_003)
        self.kinds = [kind for kind in self._table() if self.random.random() < 0.35]
        self.twins: list[RootProcess] = []
        self.foreign: list[Life] = []
        self.moves = 0
        self.damaged: RootProcess | None = None
        """The member that has lost data and does not vote again yet."""

    def _table(self) -> dict[str, Callable[[], None]]:
        return {
            "wipe_root": self._wipe,
            "restore_root": self._restore,
            "second_root": self._twin,
            "move_root": self._move,
            "stranger": self._stranger,
        }

    def begin(self) -> None:
        if self.kinds:
            self.sim.loop.world_later(0.9, self._back_up)
            self.sim.loop.world_later(self.random.uniform(1.0, 2.5), self._next)

    def _next(self) -> None:
        sim = self.sim
        if sim.healing:
            return
        if self.damaged is not None and self.damaged.whole:
            self.damaged = None
        self._table()[self.random.choice(self.kinds)]()
        self._back_up()
        sim.loop.world_later(self.random.uniform(0.3, 1.5), self._next)

    def _back_up(self) -> None:
        for root in self.sim.roots:
            if root.running and root.backup is None:
                root.backup = copied(root.files, self.random.getrandbits(32))
                root.server.driver._renew_at_s = root.server.driver._remind_at_s = 0.0  # as if a minute had passed

    def end(self) -> None:
        for twin in self.twins:
            twin.end()
        for life in self.foreign:
            discard(life)

    def whole(self) -> bool:
        return all(root.whole and not self._is_replaced(root) for root in self.sim.roots)

    def _is_replaced(self, root: RootProcess) -> bool:
        """Return True if the log has given this member's place to a copy. The member may not know that yet."""
        recorded = self.sim.checker.state.roots.get(root.node_id)
        return recorded is not None and recorded.peer_id != root.server.driver.record.peer_id

    def may_lose(self, node_id: int = 0) -> bool:
        """Return True if all members vote, and no copy of a member other than `node_id` can still take its place."""
        copies = [twin for twin in self.twins if twin.up and twin.config.node_id != node_id]
        return self.whole() and all(twin.server is not None and twin.server.refusal for twin in copies)

    def _replace_disk(self, kind: str, root: RootProcess, files: CrashFiles) -> None:
        self.sim._count(kind)
        root.kill()
        root.files, self.damaged = files, root
        self.sim.loop.world_later(self.random.uniform(0.05, 1.0), self.sim._back, root)

    def _wipe(self) -> None:
        if self.whole():
            root = self.random.choice(self.sim.roots)
            if self.may_lose(root.node_id):
                self._replace_disk("wipe_root", root, CrashFiles(seed=self.random.getrandbits(32)))

    def _has_old_backup(self, root: RootProcess) -> bool:
        others = [other.files for other in self.sim.roots if other is not root]
        return root.backup is not None and is_outdated(root.backup, root.config.workdir, root.node_id, others)

    def _restore(self) -> None:
        root = self.random.choice(self.sim.roots)
        if self.may_lose(root.node_id) and self._has_old_backup(root):
            self._replace_disk("restore_root", root, root.backup)
            root.backup = None

    def _move(self) -> None:
        """Restart a member at a new address. Only one member ever moves, because clients and coordinators keep their
        list.
        """
        root = self.sim.roots[self.sim.seed % 3]
        if root.running and len(self.sim.checker.state.roots) == 3:
            self.sim._count("move_root")
            self.moves += 1
            address = f"root-{root.node_id}:{4000 + self.moves}"
            root.kill()
            root.config = replace(root.config, address=address, peers={**root.config.peers, root.node_id: address})
            self.sim.loop.world_later(self.random.uniform(0.05, 0.5), self.sim._back, root)

    def _twin(self) -> None:
        """Start a copy of a running member beside it, at its own address."""
        sim = self.sim
        root = self.random.choice(sim.roots)
        if not (root.whole and self._has_old_backup(root)):
            return
        if self.damaged is not None:
            return  # The copy may take the original's place, and then a second member would lose data.
        sim._count("second_root")
        number = 40 + len(self.twins)
        address = f"twin:{number}"
        config = replace(root.config, address=address, peers={**root.config.peers, root.node_id: address})
        rng = random.Random(self.random.getrandbits(64))
        twin = RootProcess(
            f"twin-{number}", number, sim.loop, sim.rpc, root.clock, rng,
            network=sim.network, checker=sim.checker, config=config,
        )  # fmt: skip
        twin.files = copied(root.backup, self.random.getrandbits(32))
        self.twins.append(twin)
        twin.start()
        sim.loop.world_later(TWIN_S, self._look, twin, root, root.life)

    def _look(self, twin: RootProcess, root: RootProcess, life: Life | None) -> None:
        """Check that the copy was refused, or that it replaced an unreachable original under a new peer id."""
        copy, original = twin.server, root.server
        takes_part = copy is not None and copy.node is not None and copy.node.group is not None
        if takes_part and copy is not None and not isinstance(copy.refusal, MemberRefused):
            if root.life is life and original and original.driver.record.peer_id == copy.driver.record.peer_id:
                raise Violation(f"{twin.name} and {root.name}, whose copy it is, take part as one")
            if not self.sim.healing:  # an operator stops both, and the member gets a new disk
                root.kill()
                root.files, self.damaged = CrashFiles(seed=self.random.getrandbits(32)), root
                self.sim.loop.world_later(0.2, self.sim._back, root)
        twin.kill()

    def _stranger(self) -> None:
        """Let a store of another cluster try to write to this one."""
        sim = self.sim
        known = [root.server for root in sim.roots if root.running and root.server is not None]
        if not known or not sim.checker.state.cluster_id:
            return
        sim._count("stranger")
        life = Life(sim.loop, f"stranger-{len(self.foreign)}", 60)
        self.foreign.append(life)
        dial = with_cluster(lambda address: sim.rpc.channel(life, address), ClusterId("another"))
        addresses = [root.config.address for root in sim.roots]
        client = RootClient(addresses, timeout_s=1.0, rng=random.Random(self.random.getrandbits(64)), dial=dial)

        async def write() -> None:
            with suppress(NoKVError):
                await client.append([StoreJoined(Store(STRANGE_STORE, "stranger:1"))])

        life.spawn(write())

    def check(self) -> None:
        if STRANGE_STORE in self.sim.checker.state.stores:
            raise Violation("a store of another cluster is in the log")
