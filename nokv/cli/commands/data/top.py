"""`nokv top`: a live view of a cluster or a directory."""

import sys
import time
from collections import Counter, deque
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any, cast

import click

from nokv.cli.commands.data.status import cluster_view, health_text
from nokv.cli.live import interval_option, show_live, times_option
from nokv.cli.output import bound, duration_text, fitted, json_text, output_option, size_text, table
from nokv.cli.target import Target, current_admin, database_options
from nokv.errors import NoKVError

if TYPE_CHECKING:
    from nokv import DB
    from nokv.admin.maintenance.reports import RegionRow, StoreRow
    from nokv.local.reports import ClusterStatus

REGIONS_MAX = 50
EVENTS_MAX = 4


@click.command()
@database_options
@interval_option
@times_option
@output_option
def top(target: Target, interval_s: float, times: int | None, output: str) -> None:
    """Show a live view of a cluster: health, each store's load and latency, recent changes and the busiest regions.

    For a directory, show its write rate and its levels. Press q to exit. If the output is not a terminal, the view is
    printed once, or --times times.
    """
    with ExitStack() as stack:
        source: _Cluster | _Directory
        if target.workdir is None:
            source = _Cluster(target)
        else:
            from nokv.backup.opening import open_directory

            source = _Directory(stack.enter_context(open_directory(target.workdir, write=False)))
        source.sample()  # a rate needs two samples, and a wrong address should fail at once
        time.sleep(min(interval_s, 0.25))

        def frame() -> tuple[str, bool]:
            try:
                payload = source.sample()
                text = source.text(payload)
            except NoKVError as error:
                payload, text = {"healthy": False, "problems": [str(error)]}, f"PROBLEM  {error}"
            return fitted(text, sys.stdout) if output == "table" else json_text("top", payload), False

        name = target.workdir or target.directory or ",".join(target.coordinators)
        live = sys.stdout.isatty() and sys.stdin.isatty() and output == "table"
        show_live(f"top: {name}", frame, interval_s, times or (None if live else 1), plain=not live)


class _Directory:
    """The view of a directory. `sample` returns the fields of one frame, and `text` formats them."""

    def __init__(self, db: DB) -> None:
        self._db = db
        self._sampled_s = time.monotonic()
        self._sequence = db.sequence

    def sample(self) -> dict[str, Any]:
        self._db.refresh()
        stats = self._db.stats()
        now_s, sequence = time.monotonic(), self._db.sequence
        writes_per_s = round((sequence - self._sequence) / max(now_s - self._sampled_s, 1e-6))
        self._sampled_s, self._sequence = now_s, sequence
        return {
            "mode": self._db.mode,
            "writes_per_s": writes_per_s,
            "memtable": {"entries": stats["entries"]["memtable"], "bytes": stats["flush"]["memtable_bytes"]},
            "levels": stats["lsm"]["levels"],
        }

    def text(self, payload: dict[str, Any]) -> str:
        parts = {"memtable": payload["memtable"]}
        parts |= {f"level {number}": level for number, level in enumerate(payload["levels"]) if level["files"]}
        rows = [
            (name, part.get("files", "-"), f"{part['entries']:,}", size_text(part["bytes"]))
            for name, part in parts.items()
        ]
        head = f"{payload['mode']}, {payload['writes_per_s']:,} writes a second"
        return f"{head}\n\n" + table(["where", "tables", "entries", "size"], rows)


class _Cluster:
    """The view of a cluster. An event is a fact, such as a region's leader, that differs from the previous sample."""

    def __init__(self, target: Target) -> None:
        self._target = target
        self._counters: dict[int, tuple[float, Any]] = {}  # the time and the counters of each store's last answer
        self._facts: dict[str, str] = {}
        self._events: deque[str] = deque(maxlen=EVENTS_MAX)

    def sample(self) -> dict[str, Any]:
        view = cluster_view(self._target)
        facts = {f"region {region['id']}": f"is led by {region['leader'] or 'no store'}" for region in view["regions"]}
        facts |= {f"store-{store['id']}": f"is {store['state']}" for store in view["stores"]}
        facts |= {"the lease": f"is held by {view['lease_holder'] or 'no coordinator'}"}
        facts |= {"the meta-root": f"is led by {view['root_leader'] or 'no member'}"}
        for subject, fact in facts.items():
            if self._facts and self._facts.get(subject) != fact:  # The first sample has no events.
                self._events.append(f"{time.strftime('%H:%M:%S')}  {subject} {fact}")
        self._facts = facts
        stores = [{**store, "load": self._load(store)} for store in view["stores"]]
        return {**view, "stores": stores, "events": list(self._events)}

    def _load(self, store: StoreRow) -> dict[str, Any] | None:
        """Return a store's rates and p99 latency since the previous sample.

        Return None if the store does not answer, or has just started.
        """
        from nokv.dashboard.samples import percentile

        then, old = self._counters.pop(store["id"], (0.0, None))
        if store["state"] != "up":
            return None
        try:
            answer = current_admin().run(lambda admin: admin.store(store["address"], 1.0).execution_status(brief=True))
        except NoKVError:
            return None  # the next sample reports the problem
        new = answer.figures if answer.HasField("figures") else None
        now = time.monotonic()
        self._counters[store["id"]] = now, new
        if old is None or new is None:
            return None
        names = ("reads", "writes", "compacted_bytes")
        rates = {f"{name}_per_s": round((getattr(new, name) - getattr(old, name)) / (now - then)) for name in names}
        if min(rates.values()) < 0:
            return None  # The store has restarted, and counts from zero again.
        return {**rates, "p99_us": percentile(Counter(dict(new.latencies_us)) - Counter(dict(old.latencies_us)), 0.99)}

    def text(self, payload: dict[str, Any]) -> str:
        stores = [
            (store["id"], store["state"], f"{store['leaders']}/{store['regions']}", *_load_cells(store["load"]))
            for store in payload["stores"]
        ]
        # Regions without a leader come first, and then the busiest ones.
        ranked = sorted(payload["regions"], key=lambda region: (bool(region["leader"]), -_operations_per_s(region)))
        regions = list(map(_region_cells, ranked[:REGIONS_MAX]))
        parts = [
            health_text(cast("ClusterStatus", {**payload, "next": []})),
            table(["store", "state", "leads", "reads/s", "writes/s", "p99", "compacts/s"], stores),
            "\n".join(payload["events"]),
            table(["region", "leader", "ops/s", "lag", "size", "from"], regions),
        ]
        return "\n\n".join(filter(None, parts))


def _operations_per_s(region: RegionRow) -> int:
    return region["reads_per_s"] + region["writes_per_s"]


def _region_cells(region: RegionRow) -> list[object]:
    lag = max((peer["behind"] or 0 for peer in region["peers"]), default=0)
    load, size = f"{_operations_per_s(region):,}", size_text(region["used_bytes"])
    return [region["id"], region["leader"] or "none", load, lag, size, bound(region["start_key"])]


def _load_cells(load: dict[str, Any] | None) -> list[str]:
    if load is None:
        return ["-"] * 4
    p99 = duration_text(load["p99_us"] * 1000) if load["p99_us"] else "-"
    return [f"{load['reads_per_s']:,}", f"{load['writes_per_s']:,}", p99, size_text(load["compacted_bytes_per_s"])]
