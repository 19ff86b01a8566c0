"""A group of transaction steps for several regions that one store leads, in one request.

Each region carries out its steps as if they had come by themselves, and all regions share one sync. If the group has
every prewrite of a parallel commit and they all succeed, the store cleans up after it (locks/cleanup.py). One thread.

A *step* is a command of a transaction, such as a prewrite. A *part* is a request that this module makes for one region.
*Piggybacks* are the waiting steps of earlier clean-ups, which share a part's log entry.
"""

from collections.abc import Sequence
from functools import partial
from typing import Any, cast

from nokv._ext.cluster.command import pack_results, unpack_results
from nokv._ext.cluster.transaction import done_ts
from nokv.cluster.mvcc.requests import Prewrite, Step, StepGroup
from nokv.cluster.raftstore.hosting.router import Router
from nokv.cluster.raftstore.locks.cleanup import CommitCleanup, LocalCommit, Piggyback
from nokv.cluster.raftstore.request import KvRequest, StepRequest, WriteState
from nokv.errors import Corruption, Indeterminate, NoKVError

UNSURE = 0
"""The result of a step whose outcome is unknown. A step that certainly had no effect has the result None."""


class SpanningSteps:
    """One such request, from its admission to its answer. `regions` has the region of each of its steps."""

    __slots__ = ("_cleanup", "_commit_ts", "_commits", "_left", "_regions", "_request", "_results", "_router", "_steps")

    def __init__(self, router: Router, cleanup: CommitCleanup, request: StepRequest, regions: list[int]) -> None:
        self._router = router
        self._cleanup = cleanup
        self._request = request
        self._steps = request.step.parts
        self._regions = regions
        self._results: list[Any] = [None] * len(regions)
        # Each parallel commit, with the positions [first, end) of its prewrites among the steps.
        self._commits: list[tuple[LocalCommit, int, int]] = []
        self._left = 1  # the answers that are missing, and one for `submit` itself
        self._commit_ts = 0

    def blocked_keys(self) -> list[bytes]:
        """Return the keys that earlier commits must have released before `submit`.

        That is not necessary for a prewrite in a group. The key's commit comes before it in that group or in an earlier
        one, and the compiled loop lets it follow (nokv/_ext/cluster/steps.pyx).
        """
        commits, blocked = self._cleanup.commits, []
        for step, region_id in zip(self._steps, self._regions, strict=True):
            blocked += [key for key in step.keys if key in commits and not self._follows(step, key, region_id)]
        return blocked

    def _follows(self, step: Step, key: bytes, region_id: int) -> bool:
        if not isinstance(step, Prewrite) or step.waits_for_locks or not self._cleanup.may_follow(key):
            return False
        peer = self._router.find(region_id)
        is_same_region = self._cleanup.commits[key].regions[key] == region_id
        return is_same_region and peer is not None and peer.requests.writes.steps.is_compiled

    def submit(self) -> None:
        """Queue the steps of each region as one group, together with the steps of the clean-up that wait there."""
        steps, cleanup = self._steps, self._cleanup

        # 1. Group the positions of the steps by region. A parallel commit begins with the prewrite of its primary key.
        groups: dict[int, list[int]] = {}
        for position, step in enumerate(steps):
            if isinstance(step, Prewrite):
                if step.is_parallel and step.first_key(b"") == step.primary:
                    self._note_commit(step, position)
                if step.waits_for_locks:  # it must keep its place behind a lock, which a group cannot
                    self._submit_part(self._regions[position], step, [position], piggybacks=[])
                    continue
            groups.setdefault(self._regions[position], []).append(position)
        if groups:  # Otherwise all steps may wait for locks, and the backlog must soon take the request's room back.
            self._request.state = WriteState.DIVIDED

        # 2. Submit each group behind its region's piggybacks.
        for region_id, positions in groups.items():
            piggybacks = cleanup.take(region_id)
            members: list[Step] = [step for step, _ in piggybacks] + [steps[position] for position in positions]
            self._submit_part(region_id, StepGroup(members), positions, piggybacks)
        self._part_done()  # `submit` has counted as a part, so that no early answer could end the request.

    def _note_commit(self, primary: Prewrite, first: int) -> None:
        """Tell the clean-up about the parallel commit of the step at `first`, if all its other prewrites follow."""
        steps, end = self._steps, first
        regions: dict[bytes, int] = {}
        while end < len(steps) and steps[end].start_ts == primary.start_ts and steps[end].is_parallel:
            for key, _ in steps[end].mutations:
                regions[key] = self._regions[end]
            end += 1
        if regions.keys() == {primary.primary, *(primary.secondaries or ())}:
            commit = LocalCommit(primary.start_ts, regions, cast("Sequence[Prewrite]", steps[first:end]))
            self._commits.append((commit, first, end))
            self._cleanup.begin(commit)

    def _submit_part(self, region_id: int, step: Step, positions: list[int], piggybacks: list[Piggyback]) -> None:
        """Submit `step` to one region. `positions` are those of the client's steps that it contains."""
        reply = partial(self._replied, positions, piggybacks, isinstance(step, StepGroup))
        part = StepRequest(0, b"", reply, self._request.deadline_ns, region_id, step=step)
        part.seen_ts = self._request.seen_ts
        self._left += 1
        try:
            self._router.submit_step(region_id, part)
        except NoKVError as error:  # the client learns the cause when it sends the step by itself
            reply(part, error, b"", 0)

    def _replied(
        self,
        positions: list[int],
        piggybacks: list[Piggyback],
        is_group: bool,
        _part: KvRequest,
        error: NoKVError | None,
        packed: bytes,
        ts: int,
    ) -> None:
        """Take the answer of one region. The results of the piggybacked steps come first."""
        results: list[Any]
        if error is not None:
            unsure = isinstance(error, (Indeterminate, Corruption))
            results = [UNSURE if unsure else None] * (len(piggybacks) + len(positions))
        else:
            results = unpack_results(packed) if is_group else [packed]
            self._commit_ts = max(self._commit_ts, ts)
        for position, result in zip(positions, results[len(piggybacks) :], strict=True):
            self._results[position] = result
        if piggybacks:
            self._cleanup.answered(piggybacks, results)
        self._part_done()

    def _part_done(self) -> None:
        """Count one finished part. After the last, hand the commits to the clean-up and answer the request."""
        self._left -= 1
        if not self._left:
            for commit, first, end in self._commits:
                self._cleanup.end(commit, _commit_ts(self._results[first:end]))
            self._request.reply(self._request, None, pack_results(self._results), self._commit_ts)


def _commit_ts(results: list[Any]) -> int:
    """Return the commit timestamp that the results of all prewrites of a parallel commit give, or 0 if one failed."""
    earliest = [done_ts(result) if result else 0 for result in results]
    return max(earliest) if all(earliest) else 0
