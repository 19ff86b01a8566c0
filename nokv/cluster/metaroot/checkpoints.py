"""The checkpoint files of one meta-root.

A file is named DIR/root/checkpoint-INDEX.ckpt, or installed-INDEX.ckpt if another peer sent it. It holds one framed
checkpoint (docs/internals/formats/root_event.md) and is written atomically. The two newest files are kept, and the Raft
log is compacted only up to the older one, so a damaged newest file only makes the restart slower.
"""

import re
from dataclasses import dataclass

from nokv.cluster.metaroot.wire import Checkpoint, decode_checkpoint
from nokv.env.files import file_mode
from nokv.env.ownership import is_file
from nokv.env.ports import Files
from nokv.env.whole import replace_file
from nokv.errors import Corruption

KEEP = 2
_NAME = re.compile(r"(checkpoint|installed)-(?P<index>\d{20})\.ckpt")  # The Raft index is padded with zeros.


@dataclass(slots=True)
class FoundCheckpoint:
    """A valid checkpoint with the bytes of its file. `installed` is True if another peer sent it."""

    checkpoint: Checkpoint
    data: bytes
    installed: bool


class CheckpointFiles:
    """Reads and writes the checkpoints in one directory. Not thread-safe."""

    def __init__(self, directory: str, files: Files, *, create: bool = True) -> None:
        self._directory = directory
        self._files = files
        self._bad: set[str] = set()  # the names of the files that have turned out not to be valid checkpoints
        if create:
            files.makedirs(directory)

    def _names(self) -> list[tuple[int, str]]:
        """Return (index, name) of the files that are not known to be damaged, newest first."""
        if not self._files.exists(self._directory):
            return []
        names = [name for name in self._files.listdir(self._directory) if name not in self._bad]
        indexed = [(int(match["index"]), name) for name in names if (match := _NAME.fullmatch(name))]
        return sorted(indexed, reverse=True)

    def load(self) -> tuple[FoundCheckpoint | None, list[Corruption]]:
        """Return the newest valid checkpoint, if any, and the errors found in newer files.

        Damaged files are left in place for diagnosis.
        """
        damage: list[Corruption] = []
        for index, name in self._names():
            path = f"{self._directory}/{name}"
            data = self._files.read_file(path)
            try:
                checkpoint = decode_checkpoint(data, path)
                if checkpoint.index != index:
                    raise Corruption(
                        "the name and the content disagree", path=path, expected=index, found=checkpoint.index
                    )
                return FoundCheckpoint(checkpoint, data, installed=name.startswith("installed")), damage
            except Corruption as error:
                self._bad.add(name)
                damage.append(error)
        return None, damage

    def write(self, index: int, data: bytes, *, installed: bool = False) -> None:
        """Durably write a checkpoint, and delete all but the two newest. Damaged files stay."""
        name = f"{'installed' if installed else 'checkpoint'}-{index:020}.ckpt"
        replace_file(f"{self._directory}/{name}", data, self._files)
        for _, old in self._names()[KEEP:]:
            path = f"{self._directory}/{old}"
            if self._is_checkpoint(path):
                self._files.remove(path)
            else:
                self._bad.add(old)

    def _is_checkpoint(self, path: str) -> bool:
        try:
            return is_file(self._files, path) and bool(decode_checkpoint(self._files.read_file(path), path))
        except Corruption:
            return False

    def set_aside(self) -> None:
        """Rename every checkpoint to NAME.old, because its log is being discarded. The files remain for diagnosis."""
        self._bad.clear()
        for _, name in self._names():
            target = f"{self._directory}/{name}.old"
            while file_mode(self._files, target):  # Something has this name already.
                target += ".old"
            self._files.rename(f"{self._directory}/{name}", target)
        self._files.sync_dir(self._directory)

    def compactable_index(self) -> int:
        """Return the index up to which the log may be compacted: that of the second newest file, or else 0."""
        indexes = [index for index, _ in self._names()]
        return indexes[KEEP - 1] if len(indexes) >= KEEP else 0
