"""The files and directories of an in-memory disk, and what remains of them after a crash.

Each file keeps its synced contents and the writes since then. Each directory keeps its synced names and the changes
since then. `after_crash` copies a tree as the next process finds it, in one of the modes that `files.py` lists.

A page cache writes a sector as it was at some instant, so the writes to a sector survive up to some point in time.
Sectors reach the disk in any order. A rename is atomic.
"""

import itertools
import random
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Literal

SECTOR_BYTES = 512

CrashMode = Literal["process", "keep", "drop", "names", "torn", "random"]


@dataclass(slots=True)
class PendingWrite:
    """An unsynced write. `number` is its operation number."""

    number: int
    offset: int
    data: bytes


_serials = itertools.count(1)


@dataclass(slots=True, eq=False)
class Inode:
    """A file. `data` and `size` are its current contents, where any bytes between `len(data)` and `size` are zero.

    The file has the same `serial` in a copy of the disk.
    """

    serial: int = field(default_factory=lambda: next(_serials))
    data: bytearray = field(default_factory=bytearray)
    size: int = 0
    durable: bytearray = field(default_factory=bytearray)
    durable_size: int = 0
    pending: list[PendingWrite] = field(default_factory=list)

    def write(self, number: int, offset: int, data: bytes) -> None:
        if not data:
            return
        _store(self.data, offset, data)
        self.size = max(self.size, offset + len(data))
        self.pending.append(PendingWrite(number, offset, data))

    def sync(self, start: int = 0, end: int | None = None) -> None:
        """Make the writes that touch the range durable. A real disk may sync others too, but that is not guaranteed."""
        later = []
        for write in self.pending:
            if end is None or (write.offset < end and write.offset + len(write.data) > start):
                _store(self.durable, write.offset, write.data)
            else:
                later.append(write)
        self.durable_size = self.size
        self.pending = later

    def content(self) -> bytes:
        return bytes(self.data) + bytes(self.size - len(self.data))


@dataclass(slots=True, eq=False)
class NameChange:
    """An atomic change that adds and removes names in one or two directories."""

    number: int
    effects: list[tuple[Directory, str, Node | None]]  # each gives a name a node, or with None removes it

    def apply(self, names: dict[str, Node], directory: Directory) -> None:
        """Apply the effects on `directory` to `names`, which is one version of its entries."""
        for target, name, node in self.effects:
            if target is not directory:
                continue
            if node is None:
                names.pop(name, None)
            else:
                names[name] = node


@dataclass(slots=True, eq=False)
class Directory:
    """A directory. `names` are its current entries, and `durable` the synced ones."""

    names: dict[str, Node] = field(default_factory=dict)
    durable: dict[str, Node] = field(default_factory=dict)
    pending: list[NameChange] = field(default_factory=list)

    def sync(self) -> None:
        """Make the pending name changes durable. A rename across directories syncs both, as a shared journal would."""
        unsynced = [self]
        while unsynced:
            directory = unsynced.pop()
            pending, directory.pending = directory.pending, []
            for change in pending:
                change.apply(directory.durable, directory)
                unsynced.extend(other for other, _, _ in change.effects if other.pending)

    def links(self, inode: Inode) -> int:
        """Return the number of names that `inode` has below this directory."""
        nodes = list(self.names.values())
        return nodes.count(inode) + sum(node.links(inode) for node in nodes if type(node) is Directory)

    def walk(self) -> Iterator[tuple[str, Node]]:
        """Yield (relative path, node) for this directory and everything below it."""
        stack: list[tuple[str, Node]] = [("", self)]
        while stack:
            path, node = stack.pop()
            yield path, node
            if isinstance(node, Directory):
                stack.extend((f"{path}/{name}" if path else name, child) for name, child in node.names.items())


Node = Inode | Directory


def _store(buffer: bytearray, offset: int, data: bytes) -> None:
    """Write `data` at `offset`, and fill any gap before it with zeros."""
    if len(buffer) < offset:
        buffer.extend(bytes(offset - len(buffer)))
    buffer[offset : offset + len(data)] = data


def after_crash(root: Directory, mode: CrashMode, rng: random.Random) -> Directory:
    """Return a copy of the tree as the next process finds it. `root` is not changed."""
    copier = _Copier(mode, rng, _newest_write(root) if mode == "torn" else None)
    copy = copier.directory(root)
    if mode == "process":
        copier.copy_pending_names()
    return copy


def _newest_write(root: Directory) -> PendingWrite | None:
    writes = [node.pending[-1] for _, node in root.walk() if isinstance(node, Inode) and node.pending]
    return max(writes, key=lambda write: write.number, default=None)


class _Copier:
    """Copies a tree as a crash leaves it. Hard links stay hard links."""

    def __init__(self, mode: CrashMode, rng: random.Random, torn: PendingWrite | None) -> None:
        self.mode = mode
        self.rng = rng
        self.torn = torn  # the write that survives only in part

        # The copies so far, by the ids of their sources.
        self.inodes: dict[int, Inode] = {}
        self.directories: dict[int, Directory] = {}
        self.sources: list[Directory] = []  # the directories that have been copied
        self.kept_changes: dict[int, bool] = {}  # by id, so that a rename has one fate in both of its directories

    def directory(self, source: Directory) -> Directory:
        """Return the copy of a directory, with its synced names and the changes that survive."""
        copy = self.directories.get(id(source))
        if copy is not None:
            return copy
        copy = self.directories[id(source)] = Directory()
        self.sources.append(source)
        names = dict(source.durable)
        for change in source.pending:
            if self._keeps(change):
                change.apply(names, source)
        copy.names = {name: self.node(names[name]) for name in sorted(names)}
        copy.durable = dict(copy.names)
        return copy

    def node(self, source: Node) -> Node:
        return self.directory(source) if isinstance(source, Directory) else self.inode(source)

    def _keeps(self, change: NameChange) -> bool:
        """Return True if an unsynced change of names survives the crash."""
        if self.mode == "random":
            return self.kept_changes.setdefault(id(change), self.rng.random() < 0.5)
        return self.mode in ("process", "keep", "torn")

    def copy_pending_names(self) -> None:
        """Keep unsynced name changes pending in the copy, as after a process crash."""
        done: dict[int, NameChange] = {}
        for source in self.sources:
            copy = self.directories[id(source)]
            copy.durable = {name: self.node(node) for name, node in source.durable.items()}
            for change in source.pending:
                if id(change) not in done:
                    effects: list[tuple[Directory, str, Node | None]] = [
                        (self.directory(where), name, None if node is None else self.node(node))
                        for where, name, node in change.effects
                    ]
                    done[id(change)] = NameChange(number=0, effects=effects)
                copy.pending.append(done[id(change)])

    def inode(self, source: Inode) -> Inode:
        """Return the copy of a file, with the contents that the mode leaves it."""
        copy = self.inodes.get(id(source))
        if copy is not None:
            return copy
        copy = self.inodes[id(source)] = Inode(source.serial)

        # The page cache outlives a process, so the unsynced writes stay as they are. Number 0 precedes all new ones.
        if self.mode == "process":
            copy.data, copy.size = bytearray(source.data), source.size
            copy.durable, copy.durable_size = bytearray(source.durable), source.durable_size
            copy.pending = [PendingWrite(number=0, offset=write.offset, data=write.data) for write in source.pending]
            return copy

        # After a loss of power, the file has its synced contents and the writes that survive. All of that is durable.
        copy.data, copy.size = bytearray(source.durable), source.durable_size
        if self.mode in ("keep", "names"):
            copy.data, copy.size = bytearray(source.data), source.size
        elif self.mode == "torn":
            for write in source.pending:
                self._put(copy, write.offset, self._tear(write) if write is self.torn else write.data)
        elif self.mode == "random":
            self._put_random_sectors(copy, source.pending)
        copy.durable, copy.durable_size = bytearray(copy.data), copy.size
        return copy

    def _tear(self, write: PendingWrite) -> bytes:
        """Return the start of a write, cut at a random boundary of a sector."""
        first_boundary = (write.offset // SECTOR_BYTES + 1) * SECTOR_BYTES - write.offset
        cuts = [0, *range(first_boundary, len(write.data), SECTOR_BYTES)]
        return write.data[: cuts[self.rng.randrange(len(cuts))]]

    def _put_random_sectors(self, copy: Inode, pending: list[PendingWrite]) -> None:
        """Split the writes by sector, and keep a random number of the oldest pieces of each sector."""
        sectors: dict[int, list[tuple[int, bytes]]] = {}
        for write in pending:
            position = 0
            while position < len(write.data):
                offset = write.offset + position
                sector = offset // SECTOR_BYTES
                length = min(len(write.data) - position, (sector + 1) * SECTOR_BYTES - offset)
                sectors.setdefault(sector, []).append((offset, write.data[position : position + length]))
                position += length
        for sector in sorted(sectors):
            pieces = sectors[sector]
            for offset, data in pieces[: self.rng.randrange(len(pieces) + 1)]:
                self._put(copy, offset, data)

    @staticmethod
    def _put(copy: Inode, offset: int, data: bytes) -> None:
        if data:
            _store(copy.data, offset, data)
            copy.size = max(copy.size, offset + len(data))
