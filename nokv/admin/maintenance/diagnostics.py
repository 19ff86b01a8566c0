"""Collects a cluster's hot keys, slow requests, blockers, leader changes and statistics, with one function for each.

Each process keeps only its own records, so all are asked concurrently and their answers are joined. A process that
gives no answer is named under "missing", and does not hide the answers of the others. Keys are raw keys.
"""

import json
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Any, TypedDict

from nokv.admin.core.admin import Admin
from nokv.admin.core.state import ClusterState
from nokv.admin.maintenance.facts import retired_hosts, store_facts
from nokv.cluster.clients.coordinator import CoordinatorCalls
from nokv.cluster.clients.store import StoreCalls
from nokv.cluster.coordinator.placement import host_of
from nokv.cluster.keyspace import AREA_END, AREA_START, disjoint
from nokv.cluster.metaroot.client import RootCalls
from nokv.errors import NoKVError, NotFound, Unavailable
from nokv.pb import diagnostics_pb2 as pb
from nokv.pb.coordinator_pb2 import CoordinatorStatusResponse

TIMEOUT_S = 3.0
"""A process that takes longer to answer is named under "missing"."""


# -- asking every process ---------------------------------------------------------------------------------------------
class Survey:
    """The addresses of a cluster's processes by name, and the errors of those that have not answered."""

    def __init__(self, admin: Admin) -> None:
        self.admin = admin
        self.stores: dict[str, str] = {}
        self.roots: dict[str, str] = {}
        self.coordinators: dict[str, str] = {}
        self.lease_holder: dict[str, str] = {}
        self.statuses: dict[str, CoordinatorStatusResponse] = {}  # by address
        self._errors: dict[str, NoKVError] = {}

    async def discover(self) -> None:
        """Learn the processes from the coordinators. If none answers and no store is known, raise its error."""
        addresses = self.admin.coordinators

        async def read(address: str) -> ClusterState:
            status = await self.admin.coordinator(address).status_message()
            if status.view.catch_up == "bootstrapping":  # It has not heard from a meta-root, and knows no store.
                return ClusterState(address, status, stores={}, routes=[])
            return await self.admin.view(address, status, freshness=None)

        views = await self.ask({address: address for address in addresses}, str, read)
        if not views:
            if self.stores:
                return  # The stores that the caller has named can still be asked.
            raise self._errors[addresses[0]]
        self.statuses = {address: view.status for address, view in views.items()}
        self.coordinators = {
            _coordinator_name(status.coordinator_id): address for address, status in self.statuses.items()
        }

        # The coordinator with the newest view names the stores and meta-roots. If it knows none, the given ones stay.
        newest = max(views.values(), key=lambda view: view.status.view.served.revision)
        status = newest.status
        if status.view.catch_up == "bootstrapping":
            problem = "this coordinator has not heard from a meta-root, and knows no store"
            self._errors[newest.holder] = Unavailable(problem)
        self.stores = {f"store-{number}": one.store.address for number, one in newest.members().items()} or self.stores
        self.roots = {f"meta-root-{number}": address for number, address in newest.roots().items()} or self.roots
        retired = retired_hosts([store_facts(view) for view in newest.stores.values()], self.roots.values())
        for address in set(addresses) - views.keys():
            if host_of(address) in retired:
                del self._errors[address]
        if status.lease.holder:
            name = _coordinator_name(status.lease.holder)
            self.lease_holder = {name: self.coordinators.setdefault(name, status.lease.address)}

    async def ask[C, T](
        self,
        processes: Mapping[str, str],
        connect: Callable[[str], C],
        call: Callable[[C], Awaitable[T]],
    ) -> dict[str, T]:
        """Make a call at each process, and return the answers by the names of the processes."""

        async def answer_of(name: str) -> T | None:
            try:
                return await call(connect(processes[name]))
            except NoKVError as error:
                self._errors[name] = error
                return None

        answers = await self.admin.each(map(answer_of, processes))
        return {name: answer for name, answer in zip(processes, answers, strict=True) if answer is not None}

    async def ask_stores[T](self, call: Callable[[StoreCalls], Awaitable[T]]) -> dict[str, T]:
        return await self.ask(self.stores, self.admin.store, call)

    def require(self, *answers: Mapping[str, object]) -> None:
        """Raise the last error if there is no answer at all, because an empty result would then mislead."""
        if self._errors and not any(answers):
            _, error = self._errors.popitem()
            raise error

    def missing(self) -> list[str]:
        return [f"{name}: {self._errors[name]}" for name in sorted(self._errors)]


async def survey[T](
    admin: Admin,
    collect: Callable[[Survey], Awaitable[T]],
    stores: Mapping[int, str] | None = None,
    meta_roots: Mapping[int, str] | None = None,
) -> T:
    """Find the processes of a cluster, and return the result of one of this module's functions.

    `stores` and `meta_roots` map ids to the addresses that are asked if no coordinator names any.
    """
    cluster = Survey(admin.using(timeout_s=TIMEOUT_S))
    cluster.stores = {f"store-{number}": address for number, address in (stores or {}).items()}
    cluster.roots = {f"meta-root-{number}": address for number, address in (meta_roots or {}).items()}
    await cluster.discover()
    return await collect(cluster)


def _coordinator_name(coordinator_id: str) -> str:
    return f"coordinator-{coordinator_id.removeprefix('coordinator-')}"


# -- statistics -------------------------------------------------------------------------------------------------------
async def stats(cluster: Survey) -> dict[str, Any]:
    """Return the statistics of every process by its name, after the counters of the first coordinator that answers."""
    address, status = next(iter(cluster.statuses.items()))
    by_name: dict[str, Any] = {
        "coordinator": {"id_next": status.id_next, "tso_last": status.tso_last, "reads_served": status.reads_served},
        "cluster": {"region_count": status.region_count, "store_count": len(cluster.stores)},
    }
    answers = await cluster.ask(cluster.roots, cluster.admin.root, RootCalls.stats)
    answers |= await cluster.ask(cluster.coordinators, cluster.admin.coordinator, CoordinatorCalls.stats)
    answers |= await cluster.ask_stores(StoreCalls.stats)
    by_name |= {name: json.loads(answer.json) for name, answer in answers.items()}
    return {"address": address, "stats": by_name, "missing": cluster.missing()}


# -- hot keys ---------------------------------------------------------------------------------------------------------
class HotRow(TypedDict):
    key: bytes
    count: int
    per_s: float
    share: float  # of all keys of its kind, from 0 to 1
    region: int
    client: str


class ClientRow(TypedDict):
    client: str
    reads_per_s: float
    scanned_per_s: float  # rows
    writes_per_s: float
    key: bytes | None  # one that it has scanned


class Hot(TypedDict):
    seconds: float
    reads: list[HotRow]
    writes: list[HotRow]
    conflicts: list[HotRow]
    clients: list[ClientRow]
    missing: list[str]


async def hot(cluster: Survey, *, seconds: float, limit: int) -> Hot:
    """Count keys on all stores for `seconds`, and return the `limit` busiest ones of each kind."""
    answers = await cluster.ask_stores(lambda store: store.hot_keys(seconds, limit, TIMEOUT_S))
    cluster.require(answers)
    clients = [client for answer in answers.values() for client in answer.clients]
    return {
        "seconds": seconds,
        "reads": _busiest([answer.reads for answer in answers.values()], seconds, limit),
        "writes": _busiest([answer.writes for answer in answers.values()], seconds, limit),
        "conflicts": _busiest([answer.conflicts for answer in answers.values()], seconds, limit),
        "clients": _busiest_clients(clients, seconds)[:limit],
        "missing": cluster.missing(),
    }


def _busiest_clients(entries: list[pb.HotClient], seconds: float) -> list[ClientRow]:
    """Add up each client's work on all stores. Its key comes from the store where it has scanned the most."""
    rows: dict[str, ClientRow] = {}
    for entry in sorted(entries, key=lambda entry: entry.scanned, reverse=True):
        key = entry.scan_key if entry.scanned else None
        row = rows.setdefault(
            entry.client, ClientRow(client=entry.client, reads_per_s=0, scanned_per_s=0, writes_per_s=0, key=key)
        )
        row["reads_per_s"] += entry.reads / seconds
        row["scanned_per_s"] += entry.scanned / seconds
        row["writes_per_s"] += entry.writes / seconds
    return sorted(rows.values(), key=lambda row: -(row["reads_per_s"] + row["scanned_per_s"] + row["writes_per_s"]))


def _busiest(lists: list[pb.HotKeyList], seconds: float, limit: int) -> list[HotRow]:
    """Add up the stores' counts. Several stores count one key if followers serve it, or if its leader has moved."""
    total = sum(of_store.total for of_store in lists)
    counts: Counter[bytes] = Counter()
    largest: dict[bytes, pb.HotKey] = {}  # The entry with the largest count names the region and client.
    for entry in sorted((entry for of_store in lists for entry in of_store.keys), key=lambda entry: entry.count):
        counts[entry.key] += entry.count
        largest[entry.key] = entry
    return [
        HotRow(
            key=key,
            count=count,
            per_s=count / seconds,
            share=count / total,
            region=largest[key].region_id,
            client=largest[key].client,
        )
        for key, count in counts.most_common(limit)
    ]


# -- slow requests ----------------------------------------------------------------------------------------------------
class SlowRow(TypedDict):
    time_ms: int
    duration_ms: float
    kind: str
    key: bytes
    keys: int
    region: int
    store: str
    client: str
    error: str | None


class Slow(TypedDict):
    requests: list[SlowRow]  # the newest first
    total: int  # since the stores were started, listed or not
    missing: list[str]


async def slow(cluster: Survey, *, limit: int) -> Slow:
    """Return the latest `limit` slow requests of all stores."""
    answers = await cluster.ask_stores(StoreCalls.slow_requests)
    cluster.require(answers)
    rows = [
        SlowRow(
            time_ms=request.time_ms,
            duration_ms=request.duration_us / 1000,
            kind=request.kind,
            key=request.key,
            keys=request.keys,
            region=request.region_id,
            store=store,
            client=request.client,
            error=request.error or None,
        )
        for store, answer in answers.items()
        for request in answer.requests
    ]
    rows.sort(key=lambda row: row["time_ms"], reverse=True)
    return {
        "requests": rows[:limit],
        "total": sum(answer.total for answer in answers.values()),
        "missing": cluster.missing(),
    }


# -- locks, snapshots and watchers ------------------------------------------------------------------------------------
class LockRow(TypedDict):
    client: str  # empty if no running store has seen the transaction's requests
    age_ms: int
    start_ts: int
    key: bytes
    keys: int


class HoldRow(TypedDict):
    """A GC pin: a snapshot, a timestamp or a watcher's position, which keeps the safe point from advancing."""

    kind: str
    client: str
    age_ms: int
    timestamp: int
    renewed: bool
    ends_in_ms: int


class WatcherRow(TypedDict):
    client: str
    age_ms: int
    key: bytes | None  # the start of its range; None if it no longer asks for changes, and only its position is held
    ends_in_ms: int | None  # set if `key` is None


class SafePointRow(TypedDict):
    timestamp: int  # 0 while it is unknown
    age_ms: int
    unknown_for_ms: int
    held_by: HoldRow | None


class Blockers(TypedDict):
    safe_point: SafePointRow | None  # None if the leaseholder has not answered
    locks: list[LockRow]  # Each list begins with the oldest.
    snapshots: list[HoldRow]
    watchers: list[WatcherRow]
    missing: list[str]


async def blockers(cluster: Survey) -> Blockers:
    """Return the locks, snapshots and watchers of all clients, and the safe point."""
    of_stores = await cluster.ask_stores(StoreCalls.blockers)
    of_leaseholder = await cluster.ask(cluster.lease_holder, cluster.admin.coordinator, CoordinatorCalls.holds)
    cluster.require(of_stores, of_leaseholder)
    holds: list[HoldRow] = []
    safe_point = None
    for answer in of_leaseholder.values():  # There is at most one.
        holds = [_hold_row(held) for held in answer.holds]
        safe_point = SafePointRow(
            timestamp=answer.safe_point,
            age_ms=answer.safe_point_age_ms,
            unknown_for_ms=answer.unknown_for_ms,
            held_by=holds[0] if holds else None,
        )
    return {
        "safe_point": safe_point,
        "locks": _locks(list(of_stores.values())),
        "snapshots": [hold for hold in holds if hold["kind"] in ("snapshot", "timestamp")],
        "watchers": _watchers((part for answer in of_stores.values() for part in answer.watched), holds),
        "missing": cluster.missing(),
    }


async def release(cluster: Survey, *, client: str, watchers: bool, dry_run: bool) -> HoldRow:
    """End the snapshots and timestamps of a client, and return the oldest one.

    With `watchers`, end the positions of its watchers instead. With `dry_run`, end nothing.
    """
    if not cluster.lease_holder:
        raise Unavailable("no coordinator holds the lease")
    (address,) = cluster.lease_holder.values()
    kinds = ("watcher",) if watchers else ("snapshot", "timestamp")
    coordinator = cluster.admin.coordinator(address)
    holds = [held for held in (await coordinator.holds()).holds if held.client == client and held.kind in kinds]
    if not holds:
        hint = "`blockers` lists the clients; a watcher is released with --watchers, and a snapshot without it"
        raise NotFound(f"the client {client} has no {' or '.join(kinds)}", hint=hint)
    if not dry_run:
        await coordinator.release_holds(client, watchers=watchers)
    return _hold_row(holds[0])


def _hold_row(held: pb.HeldTimestamp) -> HoldRow:
    return HoldRow(
        kind=held.kind,
        client=held.client,
        age_ms=held.age_ms,
        timestamp=held.timestamp,
        renewed=held.renewed,
        ends_in_ms=held.ends_in_ms,
    )


def _locks(answers: list[pb.BlockersResponse]) -> list[LockRow]:
    """Return one row for each transaction, whose locks may be on several stores."""
    clients = {start_ts: client for answer in answers for start_ts, client in answer.lock_clients.items()}
    rows: dict[int, LockRow] = {}
    of_all_stores = (locks for answer in answers for locks in answer.locks)
    for locks in sorted(of_all_stores, key=lambda locks: (locks.start_ts, locks.key)):
        row = LockRow(
            client=clients.get(locks.start_ts, ""), age_ms=locks.age_ms, start_ts=locks.start_ts, key=locks.key, keys=0
        )
        rows.setdefault(locks.start_ts, row)["keys"] += locks.keys
    return list(rows.values())


def _watchers(watched: Iterable[pb.WatchedRange], holds: list[HoldRow]) -> list[WatcherRow]:
    """Join the parts of each client's ranges, and add the clients that only hold a position."""
    by_client: dict[str, list[pb.WatchedRange]] = {}
    for part in watched:
        by_client.setdefault(part.client, []).append(part)
    rows: list[WatcherRow] = []
    for client, parts in by_client.items():
        # A range of plain keys may enclose those of the families, and then has a second part after them.
        encloses = any(part.end_key == AREA_START for part in parts)
        for low, high in disjoint([(part.start_key, part.end_key) for part in parts]):
            if not (encloses and low == AREA_END):
                ages = [part.age_ms for part in parts if low <= part.start_key and (not high or part.start_key < high)]
                rows.append(WatcherRow(client=client, age_ms=max(ages), key=low, ends_in_ms=None))
    for hold in holds:
        if hold["kind"] == "watcher" and hold["client"] not in by_client:
            rows.append(
                WatcherRow(client=hold["client"], age_ms=hold["age_ms"], key=None, ends_in_ms=hold["ends_in_ms"])
            )
    return sorted(rows, key=lambda row: row["age_ms"], reverse=True)


# -- leader changes ---------------------------------------------------------------------------------------------------
class ElectionRow(TypedDict):
    time_ms: int
    region: int | None  # None for the meta-root
    term: int
    previous: str | None  # This and the next are names of processes.
    leader: str | None
    reason: str | None


class Elections(TypedDict):
    elections: list[ElectionRow]  # the newest first
    missing: list[str]


async def elections(cluster: Survey, *, region_id: int | None) -> Elections:
    """Return the recorded leader changes of one region, or of all regions and the meta-root."""
    of_stores = await cluster.ask_stores(StoreCalls.elections)
    of_roots = {} if region_id else await cluster.ask(cluster.roots, cluster.admin.root, RootCalls.elections)
    cluster.require(of_stores, of_roots)
    rows = _changes(of_stores, "store") + _changes(of_roots, "meta-root")
    rows = [row for row in rows if region_id in (None, row["region"])]
    rows.sort(key=lambda row: (row["time_ms"], row["term"]), reverse=True)
    return {"elections": rows, "missing": cluster.missing()}


def _changes(answers: Mapping[str, pb.ElectionsResponse], role: str) -> list[ElectionRow]:
    """Return one row for each change, although several processes may report it.

    A report with a reason is preferred, then that of the new leader, and then that of the previous one.
    """
    accounts: dict[tuple[int, int, int], list[tuple[str, ElectionRow]]] = {}  # by group, term and leader
    for reporter, answer in answers.items():
        for change in answer.changes:
            row = ElectionRow(
                time_ms=change.time_ms,
                region=change.group_id if role == "store" else None,
                term=change.term,
                previous=f"{role}-{change.previous}" if change.previous else None,
                leader=f"{role}-{change.leader}" if change.leader else None,
                reason=change.reason or None,
            )
            accounts.setdefault((change.group_id, change.term, change.leader), []).append((reporter, row))

    def quality(account: tuple[str, ElectionRow]) -> tuple[bool, ...]:
        reporter, row = account
        return row["reason"] is not None, reporter == row["leader"], reporter == row["previous"]

    best_accounts = (max(of_change, key=quality) for of_change in accounts.values())
    return [row for _, row in best_accounts]
