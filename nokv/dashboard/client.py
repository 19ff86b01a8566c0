"""Polls every process of a cluster for its status, four times a second, and stores the responses in `Responses`.

Each process has its own task, connection and thread, so one that hangs does not delay the others. The meta-roots and
stores are discovered through the coordinators. The requests are those of `nokv.admin.maintenance.facts`, which makes
them once. All are read-only, and only the event loop touches `Responses`.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from typing import Any, TypeVar

from nokv.admin.core.system import connect_admin
from nokv.admin.maintenance.facts import (
    CHANGE_POLLS_S,
    TIMEOUT_S,
    coverage_problems,
    lease_reporter,
    root_status,
    store_status,
)
from nokv.admin.maintenance.messages import message_values
from nokv.admin.maintenance.probes import LedRegion, Probes, run_probes
from nokv.client.aio import AsyncClusterClient
from nokv.cluster.clients.blocking import AdminClient, CoordinatorAdmin, RootAdmin, run_blocking
from nokv.cluster.keyspace import PREFIX_BYTES, in_area
from nokv.cluster.keytext import format_raw_key
from nokv.dashboard.responses import Process, Responses, Route
from nokv.errors import DeadlineExceeded, NoKVError
from nokv.pb import coordinator_pb2, meta_pb2
from nokv.rpc.region import Region
from nokv.rpc.tls import Tls

__all__ = ["Watcher"]

POLL_S = 0.25
SILENT_S = 1.0
"""A process that takes longer to answer is shown as silent."""
PROBE_S = 2.0
"""The pause between two attempts to take a timestamp and to read, while they succeed."""
EVENTS_PER_READ = 500
PAUSE_FACTOR = 10
"""After reading many regions, pause this many times as long as the read took, to bound the coordinator's load."""
PAUSE_S_MAX = 15.0
FEW_REGIONS = 100
"""Up to this number of regions, the view is read without that pause."""
KEY_CHARACTERS = 48
"""The bounds of a region are shortened to this length."""
logger = logging.getLogger("nokv.dashboard")

_C = TypeVar("_C", RootAdmin, CoordinatorAdmin, AdminClient)
_T = TypeVar("_T")


class Watcher:
    """Keeps `responses` current while `run` runs."""

    def __init__(self, responses: Responses, tls: Tls | None, now_ms: Callable[[], int]) -> None:
        self._responses = responses
        self._now_ms = now_ms
        self._tls = tls
        self._revision = 0  # of the last event that was read from the rooted log
        self._family_names: dict[int, str] = {}
        self._family_prefixes: set[bytes] = set()  # of the families in which a region begins

    def expect(self, role: str, number: int, address: str, name: str = "") -> None:
        """Start polling a process, or update its address if it is known.

        A coordinator has no number. It is passed as 0, and the address then identifies the process.
        """
        new = Process(role, number, address, name or (f"{role}-{number}" if number else address))
        process = self._responses.processes.setdefault((role, number or address), new)
        process.address = address

    async def run(self) -> None:
        """Poll until the task is cancelled."""
        tasks: dict[tuple[str, int | str], tuple[Process, asyncio.Task[None]]] = {}
        async with asyncio.TaskGroup() as group:
            group.create_task(self._repeat(self._read_view, 3 * SILENT_S))
            group.create_task(self._repeat(self._read_log, SILENT_S))
            group.create_task(self._probe())
            group.create_task(self._read_family_names())
            while True:
                # Each known process has one task. It ends when the process is forgotten.
                for key, (process, task) in list(tasks.items()):
                    if process is not self._responses.processes.get(key):
                        task.cancel()
                        del tasks[key]
                for key, process in self._responses.processes.items():
                    if key not in tasks:
                        tasks[key] = process, group.create_task(self._watch(process))
                await asyncio.sleep(POLL_S)

    # -- each process about itself ------------------------------------------------------------------------------------
    async def _watch(self, process: Process) -> None:
        ask = {"meta-root": self._ask_root, "coordinator": self._ask_coordinator, "store": self._ask_store}
        with closing(_Connection(self._tls, SILENT_S)) as connection:
            while True:
                try:
                    process.answer = await ask[process.role](process, connection)
                    process.answered_ms = self._now_ms()
                    process.error = ""
                except NoKVError as error:
                    process.error = str(error)
                    process.timed_out = isinstance(error, DeadlineExceeded)
                await asyncio.sleep(POLL_S)

    async def _ask_root(self, process: Process, connection: _Connection) -> Any:
        answer = await connection.call(
            RootAdmin, process.address, lambda root: run_blocking(root_status(root.calls, process.id))
        )
        for root in answer.roots:
            if not root.address:
                self._responses.processes.pop(("meta-root", root.node_id), None)
        return answer

    async def _ask_coordinator(self, process: Process, connection: _Connection) -> Any:
        answer = await connection.call(CoordinatorAdmin, process.address, CoordinatorAdmin.status)
        process.name = answer.coordinator_id
        if process.answer is None or answer.view.served != process.answer.view.served:
            process.view_ms = self._now_ms()
        coordinators = self._responses.of("coordinator")
        # The lease holder is added if it is not in the list. That is known only once all listed ones have been asked
        # for their names.
        all_asked = all(one is process or one.state != "unknown" for one in coordinators)
        if all_asked and answer.lease.address and answer.lease.holder not in {one.name for one in coordinators}:
            self.expect("coordinator", 0, answer.lease.address, answer.lease.holder)
        if process is self._source():
            for root in answer.meta_roots:
                self.expect("meta-root", root.node_id, root.address)
        return answer

    async def _ask_store(self, process: Process, connection: _Connection) -> Any:
        answer = await connection.call(
            AdminClient, process.address, lambda store: run_blocking(store_status(store.calls, process.id, brief=True))
        )
        process.leads = frozenset(answer.leader_region_ids)
        return answer

    # -- a timestamp and reads ----------------------------------------------------------------------------------------
    async def _probe(self) -> None:
        responses = self._responses
        while True:
            reporter = lease_reporter(responses.coordinator_facts())
            if reporter is None:
                responses.probes = Probes()
                await asyncio.sleep(POLL_S)
                continue
            stores = responses.answering("store")
            leaders = {region_id: store.id for store in stores for region_id in store.leads}
            led = [LedRegion(r.id, leaders[r.id], frozenset(r.voters)) for r in responses.routes if r.id in leaders]
            addresses = {store.id: store.address for store in stores}
            work = partial(
                run_probes, holder=reporter.holder, address=reporter.holder_address, regions=led, stores=addresses
            )
            probes = await asyncio.to_thread(connect_admin(tls=self._tls, timeout_s=TIMEOUT_S).run, work)
            for pause_s in CHANGE_POLLS_S:  # A busy region may only be changing, so it is probed again.
                if not probes.met_busy:
                    break
                await asyncio.sleep(pause_s)
                probes = await asyncio.to_thread(connect_admin(tls=self._tls, timeout_s=TIMEOUT_S).run, work)
            responses.probes = probes
            await asyncio.sleep(POLL_S if responses.probes.failed else PROBE_S)

    # -- the view and the log -----------------------------------------------------------------------------------------
    async def _repeat(self, read: Callable[[_Connection], Awaitable[None]], timeout_s: float) -> None:
        loop = asyncio.get_running_loop()
        with closing(_Connection(self._tls, timeout_s)) as connection:
            while True:
                began = loop.time()
                try:
                    await read(connection)
                    pause_s = PAUSE_FACTOR * (loop.time() - began) if len(self._responses.routes) > FEW_REGIONS else 0.0
                except NoKVError as error:  # the page shows the silent process and the age of the view
                    logger.debug("%s", error)
                    pause_s = 0.0
                await asyncio.sleep(POLL_S + min(pause_s, PAUSE_S_MAX))

    def _source(self) -> Process | None:
        """Return the coordinator whose view is shown: the lease holder, or else any that answers."""
        return self._responses.lease_holder() or next(iter(self._responses.answering("coordinator")), None)

    async def _read_view(self, connection: _Connection) -> None:
        responses = self._responses
        source = self._source()
        if source is None:
            return
        listed = await connection.call(CoordinatorAdmin, source.address, CoordinatorAdmin.stores)
        responses.store_views = {view.store.store_id: view for view in listed.stores}
        for number, view in responses.store_views.items():
            if view.liveness == "tombstone":
                responses.processes.pop(("store", number), None)
            else:
                self.expect("store", number, view.store.address)
        routes = await connection.call(CoordinatorAdmin, source.address, CoordinatorAdmin.all_routes)
        regions = [route.region for route in routes]
        self._family_prefixes.update(filter(in_area, (region.start_key[:PREFIX_BYTES] for region in regions)))
        # A region that changes between two pages may come twice.
        by_id = {route.region.region_id: _route(route, self._family_names) for route in routes}
        if (found := list(by_id.values())) != responses.routes:
            responses.routes = found
            responses.coverage = coverage_problems(Region(one.region_id, one.start_key, one.end_key) for one in regions)
        responses.routes_ms = self._now_ms()

    async def _read_family_names(self) -> None:
        """Read the catalog whenever a bound lies in a new family. The name that belongs to an id never changes."""
        looked_up: set[bytes] = set()
        while True:
            source = self._source()
            wanted = self._family_prefixes - looked_up
            if wanted and source is not None:
                try:
                    async with AsyncClusterClient(source.address, timeout_s=SILENT_S, tls_dir=self._tls) as client:
                        families = await client.families()
                    self._family_names.update((number, name) for name, number in families.items())
                    looked_up |= wanted
                except NoKVError as error:  # the page shows the ids instead
                    logger.debug("%s", error)
            await asyncio.sleep(POLL_S)

    async def _read_log(self, connection: _Connection) -> None:
        leader = self._responses.root_leader()
        if leader is None or leader.answer.last.revision <= self._revision:
            return
        # Read only the newest events, and none that were read before or that the log no longer has.
        first = max(leader.answer.last.revision - EVENTS_PER_READ + 1, self._revision + 1, leader.answer.first_revision)
        answer = await connection.call(RootAdmin, leader.address, lambda root: root.read(first, EVENTS_PER_READ))
        for event in answer.events:
            self._responses.root_events.append(message_values(event))
            self._revision = event.token.revision


class _Connection:
    """Runs the calls of one blocking client on a thread of its own. One task uses it, for one call at a time."""

    def __init__(self, tls: Tls | None, timeout_s: float) -> None:
        self._tls = tls
        self._timeout_s = timeout_s
        self._thread = ThreadPoolExecutor(1, "nokv dashboard")
        self._client: Any = None

    async def call(self, kind: type[_C], address: str, ask: Callable[[_C], _T]) -> _T:
        """Return `ask(client)`, where `client` is a client of this kind for the process at `address`."""
        if not isinstance(self._client, kind) or self._client.address != address:
            self._disconnect()
            self._client = kind(address, timeout_s=self._timeout_s, tls=self._tls)
        try:
            return await asyncio.get_running_loop().run_in_executor(self._thread, ask, self._client)
        except NoKVError:
            self._disconnect()  # A new client connects at once, without backing off, and uses renewed certificates.
            raise

    def close(self) -> None:
        """Cancel the call in progress, if any, and let the thread end."""
        self._disconnect()
        self._thread.shutdown(wait=False)

    def _disconnect(self) -> None:
        client, self._client = self._client, None
        if client is not None:
            client.close()


def _route(route: coordinator_pb2.Route, names: dict[int, str]) -> Route:
    region = route.region
    start, end = (
        format_raw_key(key, names, limit=KEY_CHARACTERS) if key else "" for key in (region.start_key, region.end_key)
    )
    voters = tuple(peer.store_id for peer in region.peers if peer.role == meta_pb2.PEER_ROLE_VOTER)
    learners = tuple(peer.store_id for peer in region.peers if peer.role == meta_pb2.PEER_ROLE_LEARNER)
    return Route(
        region.region_id, start, end, voters, learners, route.used_bytes, route.reads_per_s + route.writes_per_s
    )
