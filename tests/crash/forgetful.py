"""A disk with a page cache that behaves like a kernel's: pages whose write-back failed are marked clean."""

import errno
import os
import random

from tests.support.fakes.files import CrashFiles


class ForgetfulFiles(CrashFiles):
    """Files that silently lose the data of a failed sync.

    After `refuse(at, times)`, the `at`-th file sync from now is the first of `times` that fail. The data of a failed
    sync stays readable but never reaches the disk, and no later sync reports that. `forget` does the same to the data
    that is unsynced now, without reporting any error.
    """

    def __init__(self, *, seed: int = 0) -> None:
        super().__init__(seed=seed)
        self.refused: list[str] = []
        self.syncs = 0
        self._refuse = range(0)
        self.full = False
        """If True, no file can be created, but existing files can still be written."""

    def create(self, path):
        self._check_room(path)
        return super().create(path)

    def open_log(self, path, capacity, *, recycle=None):
        self._check_room(path)
        return super().open_log(path, capacity, recycle=recycle)

    def _check_room(self, path):
        if self.full:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), path)

    def refuse(self, at: int = 1, times: int = 1) -> None:
        self._refuse = range(self.syncs + at, self.syncs + at + times)

    def forget(self, share: float = 1.0) -> None:
        rng = random.Random(self.seed)
        for inode in self._inodes():
            inode.pending = [write for write in inode.pending if rng.random() >= share]

    def restart(self) -> None:
        """Simulate a process restart, which releases the locks but keeps the page cache."""
        self._locks.clear()

    def _inodes(self):
        found, stack = [], [self._root]
        while stack:
            node = stack.pop()
            if hasattr(node, "names"):
                stack.extend([*node.names.values(), *node.durable.values()])
            elif node not in found:
                found.append(node)
        return found

    def _sync(self, path, inode, start=0, end=None):
        self.syncs += 1
        if self.syncs in self._refuse:
            self._begin("sync", path)
            self.refused.append(path)
            inode.pending = []
            inode.durable_size = inode.size
            raise OSError(errno.EIO, os.strerror(errno.EIO), path)
        super()._sync(path, inode, start, end)
