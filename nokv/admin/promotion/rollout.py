"""The parts that expand, transfer-leader and remove-peer share: targets, checks and the checkpoint.

All three write the checkpoint before the call that changes something, may repeat every step, and report success only
when the leader and the target agree.
"""

import re
import shlex
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace

from nokv.admin.core.admin import Admin, NotYet
from nokv.admin.maintenance.leader import NoLeader, leader_status
from nokv.admin.promotion.checkpoint import Checkpoint, Rollout, Stage, load_checkpoint, save_checkpoint
from nokv.admin.promotion.failpoints import NO_FAILPOINTS, Failpoints
from nokv.cluster.clients.store import RegionStatus
from nokv.cluster.raftstore.plans.membership import HEARD_WITHIN_S, MemberProgress, MembersMissing
from nokv.engine.directory.contents import require_directory
from nokv.env.files import OsFiles
from nokv.env.ports import Files
from nokv.errors import NoKVError, PreconditionFailed, Unavailable, UsageError
from nokv.rpc.tls import split_address

_TARGET = re.compile(r"([0-9]{1,20}):([0-9]{1,20})(?:@(.+))?", re.ASCII)
ID_MAX = (1 << 64) - 1


@dataclass(slots=True, frozen=True)
class Target:
    """One new replica: `<store>:<peer>[@addr]`. An empty address is looked up at the coordinator."""

    store_id: int
    peer_id: int
    address: str = ""


def parse_target(text: str) -> Target:
    """Parse `<store>:<peer>[@host:port]`, with ids from 1. Raises UsageError."""
    match = _TARGET.fullmatch(text)
    if match is None:
        raise UsageError(f"target {text!r} is not <store>:<peer>[@host:port]", hint="for example 2:201@127.0.0.1:20161")
    store_id, peer_id, address = int(match[1]), int(match[2]), match[3] or ""
    if not (0 < store_id <= ID_MAX and 0 < peer_id <= ID_MAX):
        raise UsageError(f"target {text!r}: store and peer ids start at 1 and fit 64 bits")
    if address:
        split_address(address, f"target {text!r}: address", port_min=1)
    return Target(store_id, peer_id, address)


def format_target(target: Target) -> str:
    return f"{target.store_id}:{target.peer_id}" + (f"@{target.address}" if target.address else "")


class RolloutLog:
    """Writes the checkpoint of the directory that `--workdir` names. Without a directory, it only hits failpoints."""

    def __init__(self, workdir: str | None, files: Files | None = None, failpoints: Failpoints = NO_FAILPOINTS) -> None:
        self.workdir = workdir
        self.files = files if files is not None else OsFiles()
        self.failpoints = failpoints
        self.checkpoint = Checkpoint()
        if workdir is not None:
            require_directory(self.files, workdir)
            self.checkpoint = load_checkpoint(workdir, self.files) or Checkpoint()

    def write(self, rollout: Rollout) -> None:
        """Record a stage durably."""
        self.failpoints.hit(f"before-{rollout.stage}")
        self.checkpoint = replace(self.checkpoint, rollout=rollout)
        if self.workdir is not None:
            save_checkpoint(self.workdir, self.checkpoint, self.files)
        self.failpoints.hit(rollout.stage)

    @contextmanager
    def checking(self, *stages: Stage) -> Iterator[None]:
        """Wrap the checks of the command that has these stages.

        If the checks refuse it, an interrupted run of that command is forgotten, so that `status` stops recommending
        a repetition that cannot succeed.
        """
        try:
            yield
        except PreconditionFailed:
            rollout = self.checkpoint.rollout
            if self.workdir is not None and rollout is not None and rollout.pending and rollout.stage in stages:
                self.checkpoint = replace(self.checkpoint, rollout=None)
                save_checkpoint(self.workdir, self.checkpoint, self.files)
            raise

    def advance(self, stage: Stage, **changes: object) -> None:
        """Record the next stage of the command, with these changes of its other fields."""
        assert self.checkpoint.rollout is not None
        self.write(replace(self.checkpoint.rollout, stage=stage, **changes))  # type: ignore[arg-type]


async def checked_status(
    admin: Admin, address: str, region_id: int, check: Callable[[RegionStatus], str], *, dry_run: bool = False
) -> tuple[RegionStatus, str]:
    """Return the leader's status and the result of `check` for it.

    This waits briefly for a leader and for missing members even with `--wait 0`, because they need a moment after a
    restart. With `dry_run` it reports the present state.
    """
    wait_s = max(admin.wait_s, HEARD_WITHIN_S)
    is_waiting = False

    async def attempt() -> tuple[RegionStatus, str]:
        nonlocal is_waiting
        try:
            status = await leader_status(admin, address, region_id)
            return status, check(status)
        except (MembersMissing, Unavailable) as error:
            # A store that has never answered is an error at once. One that stops answering during the wait is not.
            if dry_run or not (is_waiting or isinstance(error, (MembersMissing, NoLeader))):
                raise
            if not is_waiting:
                admin.say(f"{error}; waiting for up to {wait_s:g} s")
            is_waiting = True
            raise NotYet(str(error)) from error

    return await admin.until(attempt, wait_s=wait_s, retry=(), reraise=True)


def with_address(command: str, address: str) -> str:
    """Return `command` with `--addr ADDRESS`, so that a rerun asks a store that is still a member."""
    words = shlex.split(command)
    if "--addr" in words[:-1]:
        words[words.index("--addr") + 1] = address
    return shlex.join(words)


def members_of(status: RegionStatus) -> list[MemberProgress]:
    """Return the leader's view of each member, in the form that `raftstore/plans/membership.py` checks."""
    last = max((p.match_index for p in status.progress), default=0)
    return [
        MemberProgress(
            p.peer_id, not p.learner, p.active, 0 if p.peer_id == status.local_peer_id else last - p.match_index
        )
        for p in status.progress
    ]


def disagree(side: str, detail: str) -> NoKVError:
    """Return an error that names the side that disagrees with the other."""
    return PreconditionFailed(
        f"{side} disagrees: {detail}", hint="run `nokv migrate status --addr STORE_ADDR` on both stores"
    )
