"""Repeats `nokv status` for the page, and reads what that leaves out: the rooted log, and the stores' counters.

The dashboard has no reader and no verdict of its own, so it agrees with the command. All requests are read-only, and
only the event loop touches `Responses`.
"""

import asyncio
import logging
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from nokv.admin.core.admin import Admin
from nokv.admin.maintenance import views
from nokv.admin.maintenance.facts import Facts, store_status
from nokv.admin.maintenance.messages import message_values
from nokv.admin.maintenance.reports import Health
from nokv.api.hidden import RECORDS_FAMILY
from nokv.api.hints import Target
from nokv.client.aio import AsyncClusterClient
from nokv.cluster.keyspace import PREFIX_BYTES, in_area
from nokv.dashboard.responses import Json, Process, Reading, Responses
from nokv.dashboard.samples import SAMPLE_MS, Sampler
from nokv.errors import NoKVError, Unavailable
from nokv.local.cluster import LocalCluster
from nokv.local.reports import as_status
from nokv.local.status import folder_status

POLL_S = 0.4
PAUSE_FACTOR = 5
"""The pause after a status is this many times its processor time, which bounds the load from many regions."""
PAUSE_S_MAX = 15.0
EXTRA_S = 0.8
"""The timeout of the requests that are no part of the status."""
EVENTS_PER_READ = 500
READS_MAX = 20
"""Maximum number of reads of the rooted log after one status. A longer log takes several statuses to catch up with."""
logger = logging.getLogger("nokv.dashboard")


class Watcher:
    """Keeps `responses` and `sampler` current while `run` runs. `cluster` is the folder that names the cluster."""

    def __init__(self, admin: Admin, cluster: LocalCluster | None, target: Target) -> None:
        self.responses = Responses()
        self.sampler = Sampler()
        self._admin = admin
        self._cluster = cluster
        self._target = target
        self._coordinators = list(admin.coordinators)  # the given ones, and the others that the last status has found
        self._revision = 0  # of the last event that was read from the rooted log
        self._family_names: dict[int, str] = {}
        self._named_prefixes: set[bytes] = set()  # of the families whose names have been looked up
        self._store_changed = asyncio.Event()

    async def run(self, on_news: Callable[[], None]) -> None:
        """Poll until the task is cancelled, and call `on_news` after each status."""
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(self._sample())
                while True:
                    began_s = time.thread_time()
                    await self._look()
                    on_news()
                    pause_s = min(PAUSE_FACTOR * (time.thread_time() - began_s), PAUSE_S_MAX)
                    self._store_changed.clear()
                    with suppress(TimeoutError):
                        async with asyncio.timeout(max(pause_s, POLL_S)):
                            await self._store_changed.wait()
        finally:
            self._admin.close()

    async def _look(self) -> None:
        try:
            reading = await self.read()
        except (NoKVError, OSError) as error:  # The folder may have become unreadable.
            self.responses.fail(error if isinstance(error, NoKVError) else Unavailable(str(error)))
            return
        events = await self._read_log(reading.facts)
        prefixes = set(filter(in_area, (region.start_key[:PREFIX_BYTES] for region in reading.facts.regions)))
        if not prefixes <= self._named_prefixes:
            try:
                await self.family_names()
                self._named_prefixes |= prefixes  # The name that belongs to an id never changes.
            except NoKVError as error:  # The page shows the ids instead.
                logger.debug("%s", error)
        self.responses.take(reading, self._family_names, self._admin.time_ms())
        self.responses.root_events += events

    async def read(self) -> Reading:
        """Return what `nokv status` would say now."""
        judged: list[tuple[Facts, Health]] = []

        def keep(facts: Facts, health: Health) -> None:
            judged.append((facts, health))

        if self._cluster is None:
            admin = self._admin.using(coordinators=self._coordinators)
            status = as_status(await views.cluster(admin, target=self._target, on_judged=keep))
        else:
            self._cluster.reload()  # Processes may have been added, stopped or started.
            status = await folder_status(self._admin, self._cluster, self._target.tls_dir, keep)
        ((facts, health),) = judged

        # Further coordinators are remembered for as long as the cluster lists them, in case the given ones fail.
        if listed := {address for one in facts.coordinators for address in one.peers}:
            others = (one.address for one in facts.coordinators if one.address in listed)
            self._coordinators = list(dict.fromkeys([*self._admin.coordinators, *others]))
        return Reading(status, facts, health["disrupted"])

    async def family_names(self) -> dict[int, str]:
        """Read the catalog of families, and return their names by id."""
        async with AsyncClusterClient(self._coordinators, timeout_s=EXTRA_S, tls_dir=self._admin.tls) as client:
            families = await client._stored_families()
        self._family_names.update((number, name) for name, number in families.items())
        return {number: name for name, number in families.items() if name != RECORDS_FAMILY}

    async def _read_log(self, facts: Facts) -> list[Json]:
        """Return the new events of the rooted log, except for those that `facts` do not show yet."""
        leader = next((root for root in facts.meta_roots if root.leads), None)
        if leader is None:
            return []
        last = min(leader.answer.last.revision, facts.revision or leader.answer.last.revision)
        events: list[Json] = []
        for _ in range(READS_MAX):
            # Most events are routine, so even the recent history may be far from the end. All that is kept is read.
            first = max(self._revision + 1, leader.answer.first_revision)
            if first > last:
                break
            try:
                root = self._admin.root(leader.address, EXTRA_S)
                answer = await root.read_message(first, min(last - first + 1, EVENTS_PER_READ))
            except NoKVError as error:  # They are read with the next status.
                logger.debug("%s", error)
                break
            # The log leaves out old routine events, so the answer may reach beyond `last`.
            shown = [event for event in answer.events if event.token.revision <= last]
            if not shown:
                break
            self._revision = shown[-1].token.revision
            events += map(message_values, shown)
        return events

    async def _sample(self) -> None:
        """Read the stores' counters for the charts. This goes on while the status waits for a silent process."""
        while True:
            await asyncio.sleep((SAMPLE_MS - self._admin.time_ms() % SAMPLE_MS) / 1000)
            stores = self.responses.stores
            answers = await self._admin.each(map(self._counters, stores))
            fresh = {store.id: answer for store, answer in zip(stores, answers, strict=True) if answer is not None}
            self.responses.counters |= {number: counters for number, (_, counters) in fresh.items()}
            self.sampler.add(fresh, self.responses.counters, self._admin.time_ms())

    async def _counters(self, store: Process) -> tuple[int, Any] | None:
        """Return the time of a store's answer and its counters, or None. A surprise ends the pause of the status."""
        try:
            answer = await store_status(self._admin.store(store.address, EXTRA_S), store.id, brief=True)
        except NoKVError:
            answer = None
        if (answer is None) != bool(store.error):
            self._store_changed.set()
        return None if answer is None else (self._admin.time_ms(), answer.figures)
