"""All data of the page: the cluster's current state, the timeline of events, and the samples for the charts.

    status --client.py--> Responses --Model.update--> Snapshot, events, samples --Model.frame--> a page

Each open page has a `Cursor`, and a frame contains only what is new to that page. A slow page gets fewer frames, so
nothing queues up for it. The model keeps a snapshot for each recent event, which lets a page go back in time. It is
used by one thread.

The *planes* are the meta-roots, the coordinators and the stores. The *rooted log* is the meta-roots' log of the
cluster's metadata. A *drill* is a failure that an operator causes on purpose in a local cluster.
"""

from collections import deque
from dataclasses import dataclass
from itertools import takewhile
from typing import NamedTuple

from nokv.dashboard import events
from nokv.dashboard.events import Event
from nokv.dashboard.migration import Migration
from nokv.dashboard.planes import StoreTotals, planes
from nokv.dashboard.regions import Row, changes
from nokv.dashboard.responses import Json, Responses
from nokv.dashboard.samples import Sampler
from nokv.errors import NotFound
from nokv.local.reports import DrillReport

EVENTS_MAX = 10_000
SNAPSHOTS_MAX = 300
LOG_SHOWN = 3  # the number of the rooted log's newest events that the picture lists


class Snapshot(NamedTuple):
    """The cluster at one time: the picture of its planes and its health (`planes.py`), and its regions."""

    picture: Json
    rows: list[Row]


@dataclass(slots=True)
class Cursor:
    """Records how much of the data one page has received."""

    rows: list[Row] | None = None
    event: int = 0  # the id of the last one
    sample: int = 0  # the id of the last one


class Model:
    """Turns the responses into snapshots, events and samples, and gives each page its frames."""

    def __init__(self, responses: Responses, sampler: Sampler, now_ms: int, workdir: str | None = None) -> None:
        """`workdir` is a directory whose promotion is shown."""
        self.responses = responses
        self.events: deque[Json] = deque(maxlen=EVENTS_MAX)
        self.backups: Json | None = None
        self.began_ms = now_ms
        self._totals = StoreTotals([])
        self._sampler = sampler
        self._migration = Migration(workdir)
        self._log: deque[Json] = deque(maxlen=LOG_SHOWN)
        self._snapshots: dict[int, Snapshot] = {}  # by event id, oldest first
        self._now: Snapshot | None = None  # None while the first responses are awaited

    def update(self, now_ms: int, drill: DrillReport | None = None) -> None:
        """Process the responses that arrived since the last call. `drill` is the report of the latest drill."""
        responses, before = self.responses, self._now
        if responses.reading is None and responses.failure is None:
            return

        # 1. Take a new snapshot.
        if self._totals.rows is not responses.rows:
            self._totals = StoreTotals(responses.rows)
        picture = planes(responses, self._totals, now_ms)
        picture |= {
            "migration": self._migration.progress(responses.rows, now_ms),
            "drill": drill,
            "backups": self.backups,
        }
        self._now = Snapshot(picture, responses.rows)

        # 2. Add the new events of the rooted log to the timeline.
        logged, responses.root_events = responses.root_events, []
        for event in logged:
            if (entry := events.of_root_event(event)) is not None:
                revision = event["token"]["revision"]
                self._log.append({"revision": revision, "text": entry.text})
                self.note(entry, event.get("time_ms", now_ms), revision)
        picture["truth"]["log"] = list(self._log)

        # 3. Add what has changed since the previous snapshot.
        if before is not None:
            for entry in (*events.of_planes(before.picture, picture), *events.of_regions(before.rows, self._now.rows)):
                self.note(entry, now_ms)

    def note(self, entry: Event, time_ms: int, revision: int = 0) -> None:
        """Add an event to the timeline. `revision` is its position in the rooted log, if it has one."""
        number = self.events[-1]["id"] + 1 if self.events else 1
        self.events.append({"id": number, "time_ms": time_ms, "revision": revision, **entry._asdict()})
        if self._now is not None and time_ms >= self.began_ms:  # The dashboard has not seen an earlier state.
            self._snapshots[number] = self._now
            if len(self._snapshots) > SNAPSHOTS_MAX:
                del self._snapshots[next(iter(self._snapshots))]

    def frame(self, cursor: Cursor) -> Json:
        """Return the data that is new to this page, and advance its cursor. Empty until the first responses are in."""
        if self._now is None:
            return {}
        added, samples = _after(self.events, cursor.event), _after(self._sampler.samples, cursor.sample)
        frame = {
            "picture": self._now.picture,
            "regions": changes(cursor.rows, self._now.rows),
            "events": added,
            "samples": samples,
            "first_moment": next(iter(self._snapshots), None),  # the oldest event that a page can go back to
        }
        cursor.rows = self._now.rows
        cursor.event = added[-1]["id"] if added else cursor.event
        cursor.sample = samples[-1]["id"] if samples else cursor.sample
        return frame

    def snapshot_at(self, event_id: int) -> Json:
        """Return the planes and regions as they were at this event. Raise NotFound if that snapshot was dropped."""
        snapshot = self._snapshots.get(event_id)
        if snapshot is None:
            raise NotFound("the dashboard has no snapshot of the cluster at this event")
        return {"picture": snapshot.picture, "regions": changes(before=None, now=snapshot.rows)}


def _after(items: deque[Json], last_id: int) -> list[Json]:
    """Return the items after the one with this id. The search begins at the end, because few of them are new."""
    newest_first = list(takewhile(lambda item: item["id"] > last_id, reversed(items)))
    return newest_first[::-1]
