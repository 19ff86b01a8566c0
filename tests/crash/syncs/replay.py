"""Builds what a power loss could leave at each point of a trace, and checks the promises on it.

A file has only the bytes that were synced. The changes of directories since their last sync reach the disk in any
order, so a disk is built with none of them, with all, and with each alone. A rename is one change.
"""

import os
import shutil
from pathlib import Path

import nokv
from tests.crash.syncs.recorder import ROOT


class Replay:
    """Checks one trace, in the folder `scratch`. Equal disks are checked once, which makes further calls cheap."""

    def __init__(self, events, scratch):
        self.events = events
        self._scratch = Path(scratch)
        self._folders = {inode for event in events for inode in event.names}
        self._verdicts = {}

    def find_loss(self, is_removed=lambda _event: False, *, first=0):
        """Describe the first broken promise, or return None. The syncs that `is_removed` selects have no effect.

        The power is lost before each event from number `first` on."""
        durable, syncs, promises = {}, {}, {}
        for number, event in enumerate(self.events):
            promises |= event.promises or {}
            for names in _outcomes(durable, event.names) if number >= first else ():
                disk = list(self._walk(names, syncs, ROOT, ""))
                for promise in filter(None, promises.values()):
                    if error := self._check(promise, disk):
                        return f"power loss before event {number} ({event.call} {event.path}): {promise.path}: {error}"
            if event.promises is not None or event.has_failed or is_removed(event):
                continue
            if event.inode in self._folders:
                _sync_folder(durable, event.names, event.inode)
            else:
                earlier = syncs.get(event.inode, ()) if event.call == "msync" else ()
                syncs[event.inode] = (*earlier, number)
        return None

    def _walk(self, names, syncs, folder, prefix):
        """Yield each path with the events that have synced its content, or with None if it is a folder."""
        for name, inode in sorted(names.get(folder, {}).items()):
            if inode in self._folders:
                yield prefix + name, None
                yield from self._walk(names, syncs, inode, f"{prefix}{name}/")
            else:
                yield prefix + name, syncs.get(inode, ())

    def _check(self, promise, disk):
        part = tuple(entry for entry in disk if f"{entry[0]}/".startswith(f"{promise.path}/"))
        key = id(promise), part
        if key not in self._verdicts:
            self._build(promise.path, part)
            try:
                promise.check(self._scratch / promise.path)
                self._verdicts[key] = None
            except (AssertionError, nokv.NoKVError) as error:
                self._verdicts[key] = f"{error!r}, with the files {[path for path, _ in part]}"
        return self._verdicts[key]

    def _build(self, top, disk):
        shutil.rmtree(self._scratch, ignore_errors=True)
        (self._scratch / top).parent.mkdir(parents=True)
        for path, numbers in disk:
            if numbers is None:
                os.mkdir(f"{self._scratch}/{path}")
                continue
            with open(f"{self._scratch}/{path}", "wb", buffering=0) as file:
                for event in (self.events[number] for number in numbers):
                    file.truncate(event.size)
                    length = event.end - event.start if event.call == "msync" else 0
                    os.pwrite(file.fileno(), event.data.ljust(length, b"\0"), event.start)


def _sync_folder(durable, current, folder):
    """Make the entries of a folder durable. A file that was moved into it loses its old name at the same time."""
    arrived = set(current.get(folder, {}).values()) - set(durable.get(folder, {}).values())
    durable[folder] = current.get(folder, {})
    for other, entries in durable.items():
        now = current.get(other, {})
        durable[other] = {name: inode for name, inode in entries.items() if inode not in arrived or name in now}


def _outcomes(durable, current):
    """Yield the entries of all directories, as a power loss may leave them."""
    yield durable
    yield current
    changes = {}  # by the inode that has gained or lost names
    for folder, now in current.items():
        before = durable.get(folder, {})
        for name in sorted(before.keys() | now.keys()):
            if before.get(name) != now.get(name):
                changes.setdefault(now.get(name) or before[name], []).append((folder, name))
    for entries in changes.values():
        names = {folder: dict(durable.get(folder, {})) for folder, _ in entries}
        for folder, name in entries:
            if name in current[folder]:
                names[folder][name] = current[folder][name]
            else:
                del names[folder][name]
        yield durable | names
