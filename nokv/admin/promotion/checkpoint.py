"""MIGRATION.json records the progress of a promotion and its rollout (docs/internals/formats/migration_checkpoint.md).

Only one process writes it at a time: the one that has locked the directory, or the operator's command. The file is
replaced atomically, so any process may read it, even while the store runs.

    standalone --init--> mode-preparing-written -> local-catalog-persisted -> seed-snapshot-exported
                         -> raft-seed-initialized -> seeded-finalized          then, per operator command:
    expand-rollout-started -> (expand-target-pending -> expand-target-hosted)*
    transfer-leader-started -> transfer-leader-finished      remove-peer-started -> remove-peer-finished

A *promotion* turns a standalone directory into the first store of a cluster, and passes *milestones*. Its *rollout*
consists of the later commands that change the members of the region.
"""

import json
import re
from dataclasses import asdict, dataclass, fields
from enum import StrEnum
from typing import Any

from nokv.env.files import file_mode
from nokv.env.ownership import in_the_way, read_part
from nokv.env.ports import Files
from nokv.env.whole import json_checksum, replace_file
from nokv.errors import Corruption

CHECKPOINT_NAME = "MIGRATION.json"
# The first two fields of every checkpoint, with any white space.
_START = re.compile(rb'"format":\s*\d+,\s*"crc32c":')
FORMAT = 1
SIZE_MAX = 1 << 20
"""A larger file counts as corrupt."""

MILESTONES = (  # the steps of `init`, in order
    "mode-preparing-written",
    "local-catalog-persisted",
    "seed-snapshot-exported",
    "raft-seed-initialized",
    "seeded-finalized",
)
ROLLBACK_STARTED = "rollback-started"
"""Replaces the milestone once a rollback has begun. Only `rollback` may continue then."""
LEFT = "leave"
"""The value of `Rollout.last_finished` once the store has left its cluster at the end of a move."""


class Stage(StrEnum):
    """The progress of a command that changes members. The values are stored, and are also the names of failpoints."""

    EXPAND_STARTED = "expand-rollout-started"
    TARGET_PENDING = "expand-target-pending"
    TARGET_HOSTED = "expand-target-hosted"
    TRANSFER_STARTED = "transfer-leader-started"
    TRANSFER_FINISHED = "transfer-leader-finished"
    REMOVAL_STARTED = "remove-peer-started"
    REMOVAL_FINISHED = "remove-peer-finished"

    @property
    def step(self) -> str:
        """The name of the work in messages, such as "remove-peer". The last word of a value is its progress."""
        work, _, _progress = self.value.rpartition("-")
        return work


@dataclass(slots=True, frozen=True)
class Rollout:
    """The operator's last membership command. `command` is what to run again if it was interrupted."""

    stage: Stage
    region_id: int
    command: str
    targets: tuple[str, ...] = ()  # as the operator wrote them: "2:201@127.0.0.1:20171"
    completed: int = 0  # how many of `targets` are hosted and voting
    current: str = ""  # the target, or peer id, being worked on
    last_finished: str = ""  # "transfer-leader 201", "remove-peer 301", "expand 2:201"

    @property
    def pending(self) -> bool:
        """True if the command has not recorded its end."""
        if self.stage is Stage.TARGET_HOSTED:
            return self.completed < len(self.targets)
        return self.stage not in (Stage.TRANSFER_FINISHED, Stage.REMOVAL_FINISHED)


@dataclass(slots=True, frozen=True)
class Checkpoint:
    """The contents of MIGRATION.json.

    `milestone` is "" for a store that was never promoted (an empty store that joined) and only has a rollout."""

    milestone: str = ""
    store_id: int = 0
    region_id: int = 0
    peer_id: int = 0
    rollout: Rollout | None = None

    def reached(self, milestone: str) -> bool:
        """Return True if the promotion has passed `milestone`. During a rollback it has passed none."""
        return self.milestone in MILESTONES and MILESTONES.index(self.milestone) >= MILESTONES.index(milestone)


def encode_checkpoint(checkpoint: Checkpoint) -> bytes:
    body = asdict(checkpoint)
    document = {"format": FORMAT, "crc32c": f"{json_checksum(body):08x}", "checkpoint": body}
    return json.dumps(document, indent=2).encode() + b"\n"


def decode_checkpoint(data: bytes, path: str) -> Checkpoint:
    """Decode a checkpoint. Raises Corruption, naming `path` and the field, if it is malformed."""
    hint = f"move {path} away and run `nokv migrate status`: MODE.json still records the mode"
    if len(data) > SIZE_MAX:
        raise Corruption(
            "checkpoint is too large", path=path, expected=f"<= {SIZE_MAX} bytes", found=len(data), hint=hint
        )
    try:
        document = json.loads(data)
        found_format = document["format"]
        body = document["checkpoint"]
        found = document["crc32c"]
    except (ValueError, KeyError, TypeError, RecursionError) as error:
        raise Corruption(f"not a migration checkpoint: {error}", path=path, hint=hint) from None

    if found_format != FORMAT:
        raise Corruption("unknown checkpoint format", path=path, expected=FORMAT, found=found_format, hint=hint)
    if not isinstance(body, dict):
        raise Corruption("field checkpoint is not an object", path=path, hint=hint)
    expected = f"{json_checksum(body):08x}"
    if found != expected:
        raise Corruption("checkpoint checksum", path=path, expected=expected, found=found, hint=hint)
    return _from_body(body, path, hint)


def _from_body(body: dict[str, Any], path: str, hint: str) -> Checkpoint:
    """Check the fields of a decoded checkpoint, and return it."""

    def take(cls: type, source: dict[str, Any], kinds: dict[str, type]) -> dict[str, Any]:
        """Return a copy of `source`, after checking that it has the fields of `cls`, with the types in `kinds`."""
        wanted = {f.name for f in fields(cls)}
        if set(source) != wanted:
            raise Corruption(
                f"fields of {cls.__name__}", path=path, expected=sorted(wanted), found=sorted(source), hint=hint
            )
        for name, kind in kinds.items():
            if type(source[name]) is not kind or (kind is int and not 0 <= source[name] < 1 << 64):
                raise Corruption(f"field {name}", path=path, expected=kind.__name__, found=source[name], hint=hint)
        return dict(source)

    values = take(Checkpoint, body, {"milestone": str, "store_id": int, "region_id": int, "peer_id": int})
    if values["milestone"] not in ("", *MILESTONES, ROLLBACK_STARTED):
        raise Corruption("field milestone", path=path, expected=MILESTONES, found=values["milestone"], hint=hint)
    if values["rollout"] is not None:
        if not isinstance(values["rollout"], dict):
            raise Corruption("field rollout is not an object", path=path, hint=hint)
        kinds = {"stage": str, "region_id": int, "command": str, "targets": list, "completed": int}
        inner = take(Rollout, values["rollout"], {**kinds, "current": str, "last_finished": str})
        stages = tuple(stage.value for stage in Stage)
        if inner["stage"] not in stages:
            raise Corruption("field stage", path=path, expected=stages, found=inner["stage"], hint=hint)
        if not all(type(target) is str for target in inner["targets"]):
            raise Corruption("field targets", path=path, expected="list of str", found=inner["targets"], hint=hint)
        inner.update(stage=Stage(inner["stage"]), targets=tuple(inner["targets"]))
        values["rollout"] = Rollout(**inner)
    return Checkpoint(**values)


def load_checkpoint(workdir: str, files: Files) -> Checkpoint | None:
    """Return the checkpoint, or None if there is none. Raises Corruption or OSError."""
    path = f"{workdir}/{CHECKPOINT_NAME}"
    if not files.exists(path):
        return None
    return decode_checkpoint(files.read_file(path), path)


def save_checkpoint(workdir: str, checkpoint: Checkpoint, files: Files) -> None:
    """Replace the checkpoint durably. After a power loss, either the old or the new one is found."""
    check_checkpoint_name(workdir, files)
    replace_file(f"{workdir}/{CHECKPOINT_NAME}", encode_checkpoint(checkpoint), files)


def check_checkpoint_name(workdir: str, files: Files) -> None:
    """Raise UsageError if a user's file is where the checkpoint has to go."""
    path = f"{workdir}/{CHECKPOINT_NAME}"
    if file_mode(files, path) and not _is_checkpoint(path, files):
        raise in_the_way(path)


def _is_checkpoint(path: str, files: Files) -> bool:
    """Return True for a checkpoint, even if it is damaged further on or an editor has changed its layout."""
    head = read_part(files, path, 0, 100)  # The first two fields fit into the first 100 bytes.
    return head is not None and _START.search(head) is not None


def remove_checkpoint(workdir: str, files: Files) -> None:
    """Remove the checkpoint durably, if there is one."""
    path = f"{workdir}/{CHECKPOINT_NAME}"
    if _is_checkpoint(path, files):
        files.remove(path)
        files.sync_dir(workdir)
