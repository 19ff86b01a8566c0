"""Runs the drills that pages request, one at a time on a thread, and records them in the timeline."""

import asyncio
import logging
from collections.abc import Callable
from pathlib import Path

from nokv.dashboard.events import Event
from nokv.errors import NoKVError, PreconditionFailed
from nokv.local.drills import Drill
from nokv.local.reports import DrillReport

logger = logging.getLogger("nokv.dashboard")


class DrillRunner:
    """Runs drills on the local cluster in `directory`, and gives their events to `note`. Use it on the event loop."""

    def __init__(self, directory: Path, note: Callable[[Event], None]) -> None:
        self._directory = directory
        self._note = note
        self._drill: Drill | None = None  # the running drill, or else the latest one
        self._task: asyncio.Task[None] | None = None

    def report(self) -> DrillReport | None:
        return self._drill.report() if self._drill is not None else None

    async def plan(self, fault: str, name: str, hold_s: float, who: str) -> Drill:
        """Prepare a drill without starting it."""
        self._check_idle()
        return await asyncio.to_thread(Drill, self._directory, fault, name, hold_s=hold_s, who=who)

    def start(self, drill: Drill) -> None:
        self._check_idle()
        self._drill = drill
        self._note(Event("drill", f"{drill.who} began a drill: {drill.fault} {drill.name}"))
        self._task = asyncio.create_task(self._run(drill))

    def end(self) -> None:
        if self._drill is None or self._drill.state != "running":
            raise PreconditionFailed("no fault is in force")
        self._drill.end()

    async def close(self) -> None:
        """End the running drill, if any, and wait until its fault has been undone."""
        while self._drill is not None and self._task is not None and not self._task.done():
            self._drill.end()  # once for the fault, and once more for the wait after it
            await asyncio.wait([self._task], timeout=0.1)

    def _check_idle(self) -> None:
        if self._task is not None and not self._task.done():
            raise PreconditionFailed("another drill is running", hint="wait for it, or end it")

    async def _run(self, drill: Drill) -> None:
        try:
            await asyncio.to_thread(drill.run)
        except (NoKVError, OSError) as error:  # the drill's report includes the error
            logger.warning("the drill failed: %s", error)
        tone = {"passed": "good", "failed": "bad"}.get(drill.state, "plain")
        self._note(Event("drill", f"Drill {drill.state}: {drill.fault} {drill.name}", tone))
