"""Everything that the page is told: the present moment, the time line, and the figures.

    processes --client.py--> Heard --Board.update--> Moment, events, samples --Board.frame--> a page

Each page has a `Cursor`, and a frame holds what is new for it. A slow page gets fewer frames, so nothing queues up for
it. The board keeps the moment of each recent event, which lets a page go back in time. One thread.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from itertools import takewhile
from typing import NamedTuple

from nokv.dashboard import events
from nokv.dashboard.events import News
from nokv.dashboard.figures import Figures
from nokv.dashboard.heard import Heard, Json
from nokv.dashboard.migration import Migration
from nokv.dashboard.planes import planes
from nokv.dashboard.regions import RegionTable, Row, changes
from nokv.errors import NotFound

__all__ = ["Board", "Cursor"]

EVENTS_MAX = 10_000
MOMENTS_MAX = 300
LOG_SHOWN = 3
LOADING_MS_MAX = 3_000
"""The first answers are awaited for so long before anything is judged."""


class Moment(NamedTuple):
    picture: Json
    rows: list[Row]


@dataclass(slots=True)
class Cursor:
    """What one page has been sent."""

    rows: list[Row] | None = None
    event: int = 0
    sample: int = 0


class Board:
    def __init__(self, heard: Heard, now_ms: int, workdir: str | None = None) -> None:
        self.heard = heard
        self.events: deque[Json] = deque(maxlen=EVENTS_MAX)
        self.backups: Json | None = None
        self._began_ms = now_ms
        self._regions = RegionTable()
        self._figures = Figures()
        self._migration = Migration(workdir)
        self._log: deque[Json] = deque(maxlen=LOG_SHOWN)
        self._moments: dict[int, Moment] = {}  # by the id of an event, the oldest first
        self._now: Moment | None = None

    def update(self, now_ms: int, drill: Json | None = None) -> None:
        """Take in what was heard since the last call. `drill` is the report of the newest drill."""
        heard, before = self.heard, self._now
        if before is None and self._loading() and abs(now_ms - self._began_ms) < LOADING_MS_MAX:
            return
        self._regions.update(heard, now_ms)
        self._figures.update(heard.of("store"), now_ms)
        picture = planes(heard, self._regions, now_ms)
        picture |= {"migration": self._migration.look(heard.routes, now_ms), "drill": drill, "backups": self.backups}
        self._now = Moment(picture, self._regions.rows)
        logged, heard.root_events = heard.root_events, []
        for event in logged:
            if (news := events.of_root_event(event)) is not None:
                revision = event["token"]["revision"]
                self._log.append({"revision": revision, "text": news.text})
                self.note(news, event.get("time_ms", now_ms), revision)
        picture["truth"]["log"] = list(self._log)
        if before is not None:
            for news in (*events.of_planes(before.picture, picture), *events.of_regions(before.rows, self._now.rows)):
                self.note(news, now_ms)

    def _loading(self) -> bool:
        states = {one.state for one in self.heard.processes.values()}
        return "unknown" in states or ("up" in states and not self.heard.routes_ms)

    def note(self, news: News, time_ms: int, revision: int = 0) -> None:
        """Add an event to the time line. `revision` is its place in the rooted log, if it has one."""
        number = self.events[-1]["id"] + 1 if self.events else 1
        self.events.append({"id": number, "time_ms": time_ms, "revision": revision, **news._asdict()})
        if self._now is not None and time_ms >= self._began_ms:
            self._moments[number] = self._now
            if len(self._moments) > MOMENTS_MAX:
                del self._moments[next(iter(self._moments))]

    def frame(self, cursor: Cursor) -> Json:
        """What is new for this page. Empty while the first answers are awaited."""
        if self._now is None:
            return {}
        news, samples = _after(self.events, cursor.event), _after(self._figures.samples, cursor.sample)
        frame = {
            "picture": self._now.picture,
            "regions": changes(cursor.rows, self._now.rows),
            "events": news,
            "samples": samples,
            "first_moment": next(iter(self._moments), None),
        }
        cursor.rows = self._now.rows
        cursor.event = news[-1]["id"] if news else cursor.event
        cursor.sample = samples[-1]["id"] if samples else cursor.sample
        return frame

    def moment(self, event_id: int) -> Json:
        """The planes and regions as they were at this event."""
        found = self._moments.get(event_id)
        if found is None:
            raise NotFound("the dashboard has no picture of the cluster at this event")
        return {"picture": found.picture, "regions": changes(None, found.rows)}


def _after(items: deque[Json], last_id: int) -> list[Json]:
    return list(takewhile(lambda item: item["id"] > last_id, reversed(items)))[::-1]
