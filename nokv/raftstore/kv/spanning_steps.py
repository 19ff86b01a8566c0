"""A group of transaction steps for several regions that one store leads, in one request.

Each region carries out its steps as if they had come by themselves, and all regions share one sync. If the group has
every prewrite of a parallel commit and they all succeed, the store cleans up after it (kv/cleanup.py). One thread.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

from nokv._ext.cluster.command import pack_results, unpack_results
from nokv._ext.cluster.transaction import done_ts
from nokv.errors import Corruption, DeadlineExceeded, Indeterminate, NoKVError, UsageError
from nokv.mvcc.requests import Prewrite, Step, StepGroup
from nokv.raftstore.locks.cleanup import LocalCommit, Rider
from nokv.raftstore.request import KvRequest

if TYPE_CHECKING:
    from nokv.raftstore.store import RegionStore

__all__ = ["SpanningSteps"]

UNSURE = 0
"""The result of a step whose outcome is unknown. A step that certainly had no effect has the result None."""


class SpanningSteps:
    """One such request, from its arrival to its answer. `regions` has the region of each step."""

    __slots__ = ("_commit_ts", "_commits", "_left", "_regions", "_request", "_results", "_steps", "_store")

    def __init__(self, store: RegionStore, request: KvRequest, regions: list[int]) -> None:
        self._store = store
        self._request = request
        self._regions = regions
        self._steps: list[Step] = []
        self._results: list[Any] = [None] * len(regions)
        self._commits: list[tuple[LocalCommit, int, int]] = []  # with the bounds of their steps
        self._left = 1  # the answers that are missing, and one for `_submit` itself
        self._commit_ts = 0

    def start(self, store_id: int, *, ts_reached: bool) -> None:
        store, request = self._store, self._request
        try:
            group = store.admission.decode_spanning(request, store_id, ts_reached=ts_reached)
            if not isinstance(group, StepGroup) or len(group.members) != len(self._regions):
                raise UsageError("a write over several regions is a group of steps, and names the region of each")
        except NoKVError as error:
            request.reply(request, error, b"", 0)
            return
        self._steps, request.count = list(group.members), len(self._regions)
        request.step = group
        if store.admission.backlog.admit(request):
            self._begin(None)
        else:
            store.admission.backlog.hold(request, self._begin)

    def _begin(self, refusal: NoKVError | None) -> None:
        request, cleanup = self._request, self._store.cleanup
        assert request.step is not None
        if refusal is not None:
            self._store.admission.refuse(request, self._regions[0], refusal)
        elif not cleanup.commits or not cleanup.defer(request.step.keys, self._resume):
            self._submit()

    def _resume(self) -> None:
        request = self._request
        if request.deadline_ns > self._store.now_ns():
            self._submit()
        else:
            request.reply(request, DeadlineExceeded("the deadline passed before anything was proposed"), b"", 0)

    def _submit(self) -> None:
        steps, cleanup = self._steps, self._store.cleanup
        groups: dict[int, list[int]] = {}
        for at, step in enumerate(steps):
            if isinstance(step, Prewrite):
                if step.is_parallel and step.first_key(b"") == step.primary:
                    self._note_commit(step, at)
                if step.waits_for_locks:  # it must keep its place behind a lock, which a group cannot
                    self._submit_part(self._regions[at], step, [at], [])
                    continue
            groups.setdefault(self._regions[at], []).append(at)
        self._request.in_log = bool(groups)  # It keeps its room in the backlog, because groups wait for no lock.
        for region_id, positions in groups.items():
            riders = cleanup.take(region_id)
            members: list[Step] = [step for step, _ in riders] + [steps[at] for at in positions]
            self._submit_part(region_id, StepGroup(members), positions, riders)
        self._part_done()

    def _note_commit(self, primary: Prewrite, first: int) -> None:
        """Tell the clean-up about the parallel commit of the step at `first`, if all its other prewrites follow."""
        steps, end = self._steps, first
        regions: dict[bytes, int] = {}
        while end < len(steps) and steps[end].start_ts == primary.start_ts and steps[end].is_parallel:
            for key, _ in steps[end].mutations:
                regions[key] = self._regions[end]
            end += 1
        if regions.keys() == {primary.primary, *(primary.secondaries or ())}:
            commit = LocalCommit(primary.start_ts, regions)
            self._commits.append((commit, first, end))
            self._store.cleanup.begin(commit)

    def _submit_part(self, region_id: int, step: Step, positions: list[int], riders: list[Rider]) -> None:
        request, reply = self._request, partial(self._replied, positions, riders)
        part = KvRequest(region_id, True, b"", reply, request.deadline_ns, request.read_ts, step=step)
        self._left += 1
        try:
            self._store.admission.submit_part(region_id, part)
        except NoKVError as error:  # the client learns the cause when it sends the step by itself
            reply(part, error, b"", 0)

    def _replied(
        self,
        positions: list[int],
        riders: list[Rider],
        part: KvRequest,
        error: NoKVError | None,
        packed: bytes,
        ts: int,
    ) -> None:
        results: list[Any]
        if error is not None:
            unsure = isinstance(error, (Indeterminate, Corruption))
            results = [UNSURE if unsure else None] * (len(riders) + len(positions))
        else:
            results = unpack_results(packed) if part.count else [packed]
            self._commit_ts = max(self._commit_ts, ts)
        for at, result in zip(positions, results[len(riders) :], strict=True):
            self._results[at] = result
        if riders:
            self._store.cleanup.answered(riders, results)
        self._part_done()

    def _part_done(self) -> None:
        self._left -= 1
        if not self._left:
            for commit, first, end in self._commits:
                self._store.cleanup.end(commit, _commit_ts(self._results[first:end]))
            self._request.reply(self._request, None, pack_results(self._results), self._commit_ts)


def _commit_ts(results: list[Any]) -> int:
    """Return the commit timestamp that the results of all prewrites of a parallel commit give, or 0 if one failed."""
    earliest = [done_ts(result) if result else 0 for result in results]
    return max(earliest) if all(earliest) else 0
