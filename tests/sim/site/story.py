"""Lets an operator run the real procedures on a site of three or four machines, beside a client that writes.

A seed chooses an episode: a promotion, a restore, a change of the machines, a move, two of these at once, an expansion,
a rolling restart, a stopped server, or the loss of machines and a recovery. Each command is killed or cancelled at a
drawn step, and perhaps repeated and interrupted again at a later one. Lost machines stay away, or return with old disks
or new ones.

From the state that this reaches, the operator does only what `nokv status` and the errors suggest. The checks are:

- Following the hints leads to a healthy status, or to the advice to restore a backup if no disk with data is left.
- No acknowledged write is missing, unless a confirmed recovery has named its range. A key is given up altogether only
  if no disk with it is left.
- A healthy site survives the loss of any one machine.
"""

import asyncio
import gc
import inspect
import logging
import math
import random
import re
import zlib
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from contextlib import ExitStack, suppress
from dataclasses import replace
from enum import IntEnum
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

from nokv.admin.core.admin import Admin
from nokv.admin.core.state import ClusterState
from nokv.admin.maintenance.facts import NoMetaRoot, gather
from nokv.admin.maintenance.health import judge
from nokv.admin.maintenance.move import move_region
from nokv.admin.maintenance.repair import Goal, repair
from nokv.admin.maintenance.reports import Health
from nokv.admin.promotion.expand import expand
from nokv.admin.promotion.parts import PART_BYTES
from nokv.admin.promotion.rollout import Target
from nokv.api.hints import Hint
from nokv.cluster.keyspace import KeyRange
from nokv.errors import NoKVError, PreconditionFailed, Unavailable
from nokv.local.advice import RECOVER_MACHINE, RESTORE_SITE, SiteNames, for_site
from nokv.local.changes import SiteGoal, change_site
from nokv.local.cluster import LocalCluster, Machine, Outside
from nokv.local.promote.goal import MigrationGoal
from nokv.local.promote.ports import Destination, RestoreGoal
from nokv.local.promote.run import MigrationRun, promote
from nokv.local.promote.summary import Summary
from nokv.local.recovery import MachineGoal, MachineRecovered, recover_machine
from nokv.local.restart import rolling_restart
from nokv.local.restore import fetch_backup, move_into_site
from nokv.local.site import FORMAT, Site, edit_site
from nokv.rpc.region import Region
from tests.sim.cluster.clients import connect
from tests.sim.cluster.node import StorePeers
from tests.sim.cluster.operator import Operator
from tests.sim.cluster.status import sim_admin
from tests.sim.cluster.world import JUDGE, OPERATOR, ClusterReport, ClusterSim
from tests.sim.control.host import WAY_OUT_MAX, Life, VirtualLoop, discard, unwind
from tests.sim.control.transport import Links, RpcNetwork, WorldScheduler
from tests.sim.control.world import watched_log
from tests.sim.site.machines import SimMachine, SimSite
from tests.sim.site.source import SimHost
from tests.sim.site.steps import CURRENT, Interrupt, Steps
from tests.sim.values import Violation
from tests.support.fakes.files import CrashPoint
from tests.support.fakes.network import SimNetwork as RaftNetwork

Command = Callable[[Admin], Awaitable[object]]

EPISODES = (
    *("add", "replace", "remove", "move", "two", "stop", *["lose_most"] * 3, "lose_one", "expand", "upgrade"),
    *("promote", "promote", "promote_here", "restore", "upgrade"),
)
WITHOUT_DATA = ("promote", "promote_here", "restore")
"""These episodes begin with a site that has no region."""
FIRST_KEYS = [b"%d-first" % digit for digit in range(10)]
"""These keys are written before any region is copied or split, so every replica has those of its range."""
STEPS_MAX = 60
CHANGES_MAX = 8
"""A command is first interrupted at one of this many steps, or of this many changes."""
PROMOTION_SCALE = 4
"""A promotion has this many times as many steps, and the client writes this much more often beside it."""
RESUMES_MAX = 4
FIRST_VALUE_BYTES = 2_000
SMALL_PART_BYTES = 8_000
"""A promotion copies the first keys in several parts of this size."""
NO_INTERRUPT = Interrupt()
WAIT_S = 40.0
PATIENCE_S = 1.5
WRITE_PAUSE_S = 2.0
HEALTHY_S = 240.0
RUN_S = 1200.0
SLOW_POLLS = {
    "nokv.local.promote.run.POLL_S": 0.5,
    "nokv.local.promote.run.RETRY_S": 0.5,
    "nokv.cluster.metaroot.membership.RETRY_S": 0.5,
    "nokv.cluster.coordinator.campaign.CHECK_NS": 500_000_000,
    "nokv.rpc.callers.PAUSE_S_MIN": 0.2,
    "nokv.rpc.callers.PAUSE_S_MAX": 1.0,
}
"""Most of a run is waiting, in which the servers would otherwise spend most of the time on polls and retries."""


class Risk(IntEnum):
    """What following a hint may cost. An operator tries the cheaper ones first."""

    NONE = 0
    MACHINES = 1
    WRITES = 2
    KEYS = 3


class _NeedsBackup(Exception):
    """Every disk with data is lost, and a recovery has rightly said that only a restore is left."""


class _Option(NamedTuple):
    """One way to follow a hint."""

    name: str
    risk: Risk
    run: Callable[[], Awaitable[object]]


class SiteSim(ClusterSim):
    """One schedule. `run()` returns a report, or raises Violation.

    With `only`, the episode's command is interrupted in just that way, and is then repeated. Nothing runs beside it.
    """

    def __init__(self, seed: int, only: Interrupt | None = None) -> None:
        self.seed = seed
        self.only = only
        self.steps: list[str] = []
        """The steps that the episode's command has taken until `only` interrupted it."""
        self.random = draw = random.Random(seed)
        self.loop = VirtualLoop()
        self.links = Links(self.loop, random.Random(seed + 1))
        self.rpc = RpcNetwork(self.links, lambda who, path, response: None)
        # A machine's meta-root and store have the same id, so each role has its own network for Raft.
        self.network, self.root_network = (RaftNetwork(WorldScheduler(self.loop), seed=seed) for _ in range(2))
        self.speakers = {}
        self.drift = 0.0
        self.joins = False
        self.episode = EPISODES[seed % len(EPISODES)]
        self.borders = draw.sample([b"3-", b"6-"], draw.choice((0, 1, 1)))

        size = 4 if self.episode in ("remove", "move", "two") or draw.random() < 0.3 else 3
        size = 3 if self.episode == "promote_here" else size
        self._hosts = (f"host-{number}" for number in count(1))
        site = edit_site(Site(FORMAT, []), print, [self._new_machine() for _ in range(size)])
        self.site = SimSite(site, self._site_written)
        self.machines = {node.machine.number: SimMachine(self, node) for node in site.nodes}
        self.coordinators = [machine.coordinator for machine in self.machines.values()]
        self.cluster_id = ""
        self.source: SimHost | None = None

        self.operator_life = Life(self.loop, "operator", OPERATOR)
        self.judge = Life(self.loop, "judge", JUDGE)
        self.operator = Operator(self, self._rng())
        self.lives = [self.operator_life, self.judge]
        self.lost: set[int] = set()
        """The machines that never return."""
        self.acknowledged: set[bytes] = set()
        self.doomed: set[bytes] = set()
        """The first keys of which no disk has a copy any more."""
        self._doomed_ids: set[int] = set()
        self._without_majority: list[KeyRange] = []
        self.emptied: set[bytes] = set()
        self.given_up: list[KeyRange] = []
        """The ranges of the confirmed recoveries. They promise nothing until a recovery has finished."""
        self.counts: Counter[str] = Counter()
        self.history: list[str] = []
        self._error_hints: list[Hint] = []
        """What the last error of the status has suggested, besides starting the machines."""
        self._tried: Counter[str] = Counter()
        self._kills: dict[Life, tuple[Callable[[], None], SimMachine | None]] = {}
        """For each running command, the function that kills it and the machine on which it runs."""

    @property
    def stores(self) -> list[Any]:
        stores = [machine.store for machine in self.machines.values()]
        return stores if self.source is None or self.source.store in stores else [*stores, self.source.store]

    @property
    def coordinator_addresses(self) -> list[str]:
        """The addresses that the folders `app` and `admin` have."""
        return [node.coordinator_address for node in self.site.load().active]

    def note(self, kind: str, detail: object = "") -> None:
        self.counts[kind] += 1
        self.history.append(f"{self.loop.time():.1f} s: {kind} {detail}")

    def picture(self, since_ns: int = 0) -> str:
        return "\n  ".join(["", *self.history])

    # -- the run ------------------------------------------------------------------------------------------------------
    def run(self) -> ClusterReport:
        gc.disable()  # The timing of finalizers must not depend on what ran before.
        with self.loop.running(), watched_log(self.loop.problems), ExitStack() as patches:
            for name, value in SLOW_POLLS.items():
                patches.enter_context(patch(name, value))
            (stores_log := logging.getLogger("nokv.raftstore")).addFilter(self._is_unexpected)
            patches.callback(stores_log.removeFilter, self._is_unexpected)
            # A store makes a new connection, outside its ports, when it is asked whether it reaches another one.
            peers = partial(StorePeers, self.rpc, self.judge)
            patches.enter_context(patch("nokv.cluster.raftstore.service.admin.PeerStores", peers))
            try:
                if self.episode not in WITHOUT_DATA:
                    self._found()
                self._supervise()
                task = self.judge.spawn(self._story())
                if not self.until(RUN_S, task.done):
                    raise Violation(f"the story took more than {RUN_S:g} s")
                task.result()
            except (Violation, NoKVError) as error:
                raise Violation(f"{error}{self.picture()}") from error
            finally:
                for life in self.lives:
                    _crash_out(life)
                    unwind(life)
                    discard(life)
                for machine in self.machines.values():
                    machine.end()
                if self.source is not None:
                    self.source.store.end()
                gc.enable()
        trace = zlib.crc32(repr((self.loop.events, self.loop.now_ns, sorted(self.counts.items()))).encode())
        writes = len(self.acknowledged) + len(FIRST_KEYS)
        return ClusterReport(self.seed, trace, self.loop.events, dict(self.counts), writes, 0, {}, 0, 0)

    def _is_unexpected(self, record: logging.LogRecord) -> bool:
        """Return False for the error with which a store rightly reports a log that was lost with its disk."""
        return not (self.counts["new_disk"] and "its log ends before what it had acknowledged" in record.getMessage())

    def _supervise(self) -> None:
        for machine in self.machines.values():
            if machine.is_on:
                machine.supervise()
        self.loop.world_later(1.0, self._supervise)

    async def _story(self) -> None:
        await self._begin()
        writer = asyncio.ensure_future(self._write())
        await asyncio.sleep(self.random.uniform(0.0, 1.0))
        self.note(self.episode)
        await getattr(self, f"_{self.episode}")()
        is_healthy = False
        with suppress(_NeedsBackup):
            await self._follow_hints()
            is_healthy = True
        if writer.done():
            writer.result()
        writer.cancel()
        if is_healthy:
            await self._check_survival()

    async def _begin(self) -> None:
        """Start the site, and give it regions with three replicas."""
        for machine in self.machines.values():
            machine.copy_folder(self.site.load(), "")
            machine.power_on()
        if self.episode == "promote_here":
            return
        for machine in self.machines.values():
            machine.boot()
        if self.episode not in WITHOUT_DATA:
            await self._client().put_many(dict.fromkeys(FIRST_KEYS, b"paid"), timeout_s=WAIT_S)
        admin = sim_admin(self, self.judge, wait_s=WAIT_S)

        def is_founded(state: ClusterState) -> bool:
            return bool(state.status.cluster_id) and sum(one.liveness == "up" for one in state.stores.values()) >= 3

        state = await admin.observe(partial(admin.until, admin.state), is_founded, wait_s=WAIT_S)
        self.cluster_id = state.status.cluster_id
        if self.episode in ("expand", *WITHOUT_DATA):
            return
        for key in self.borders:
            await self._patiently(key, partial(self.operator.split, key=key))
        for region in self.regions():
            stores = self.random.sample(sorted(self.machines), 3)
            await admin.until(partial(_moving(region.region_id, stores), admin), retry=NoKVError)

    def regions(self) -> list[Region]:
        return sorted((peer.region for _, peer in self.operator.leaders()), key=lambda region: region.start_key)

    # -- the client ---------------------------------------------------------------------------------------------------
    def _client(self) -> Any:
        return connect(self.rpc, self.judge, self.coordinator_addresses, self._rng())

    async def _write(self) -> None:
        db = self._client()
        for number in count():
            key = b"%d-write-%d" % (self.random.randrange(10), number)
            with suppress(NoKVError):  # A write that fails promises nothing.
                await db.put(key, b"paid", timeout_s=WRITE_PAUSE_S)
                if not _within(self.given_up, [key]):
                    self.acknowledged.add(key)
            await asyncio.sleep(WRITE_PAUSE_S / (PROMOTION_SCALE if self.episode in WITHOUT_DATA else 1))

    async def _check_survival(self) -> None:
        """Switch any one machine off. The others must still take a write, and have all keys."""
        victim = self.random.choice(self._running())
        self.note("last_loss", victim.host)
        victim.power_off()
        db = self._client()
        admin = sim_admin(self, self.judge, wait_s=WAIT_S)

        async def scan() -> set[bytes]:
            await db.put_many({key + b"-last": b"paid" for key in FIRST_KEYS}, timeout_s=WAIT_S)
            await admin.state()  # This needs a majority of the meta-roots.
            return {key async for key, _ in db.scan(timeout_s=WAIT_S)}

        try:
            found = await admin.until(scan, retry=NoKVError)
        except NoKVError as error:
            raise Violation(f"the healthy site does not survive the loss of {victim.host}: {error}") from error
        if missing := {*FIRST_KEYS, *self.acknowledged} - self.emptied - found:
            raise Violation(f"acknowledged writes are lost: {sorted(missing)}")

    # -- commands -----------------------------------------------------------------------------------------------------
    async def _command(
        self, name: str, command: Command, *, interrupt: Interrupt = NO_INTERRUPT, on: SimMachine | None = None
    ) -> object:
        """Run a command in a process of its own. Return its report or its error, or None if it was interrupted."""
        life = Life(self.loop, name, OPERATOR)
        self.lives.append(life)
        ended = asyncio.Event()

        def kill() -> None:
            life.kill()
            self.rpc.dead(life)
            self.judge.call_soon(ended.set)

        def on_interrupt(step: str) -> None:
            self.note("killed" if interrupt.is_kill else "cancelled", f"{name} at step {interrupt.at}, {step}")
            if interrupt.is_kill:
                kill()
            else:
                task.cancel()

        steps = Steps(self, life, interrupt, on_interrupt)
        life.context.run(CURRENT.set, steps)
        if interrupt is self.only:
            self.steps = steps.taken
        admin = replace(sim_admin(self, life, wait_s=WAIT_S, say=partial(self.note, "said")), network=steps)
        if on is not None:
            admin = admin.using(coordinators=on.coordinators())
        self.note("command", name)
        task = life.spawn(_awaited(command, admin))
        task.add_done_callback(lambda _: ended.set())
        self._kills[life] = kill, on
        await ended.wait()
        del self._kills[life]
        if on is not None:
            on.command_was_killed()
        if not life.alive or task.cancelled():
            return None
        if isinstance(error := task.exception(), NoKVError):
            self.note("refused", f"{name}: {error} ({error.hint})")
            return error
        self.note("finished", name)
        life.kill()
        return task.result() or True

    async def _carelessly(self, name: str, command: Command, on: SimMachine | None = None, *, scale: int = 1) -> None:
        """Interrupt a command at ever later steps, until it ends or the operator stops repeating it."""
        if self.only is not None:
            if await self._command(name, command, interrupt=self.only, on=on) is None:
                await self._resume(name, command, on)
            return
        draw = self.random
        counts_reads = draw.random() < 0.4
        at = draw.randint(1, scale * (STEPS_MAX if counts_reads else CHANGES_MAX))
        while True:
            interrupt = Interrupt(at, draw.random() < 0.6, counts_reads)
            if await self._command(name, command, interrupt=interrupt, on=on) is not None or draw.random() > 0.7:
                return
            at = draw.randint(1, 3 * at)

    async def _resume(self, name: str, command: Command, on: SimMachine | None = None) -> None:
        """Repeat a command until it succeeds. After an error, follow the hints of the status for a while."""
        for _ in range(RESUMES_MAX):
            if not isinstance(error := await self._command(name, command, on=on), NoKVError):
                return
            await self._follow_hints(rounds=4)
        raise Violation(f"repeating `{name}` does not finish it: {error}")

    def _kill_commands(self, on: SimMachine | None) -> None:
        for kill, machine in self._kills.values():
            if machine is on:
                kill()

    async def _beside(self, work: Awaitable[None], *others: Callable[[], Awaitable[None]]) -> None:
        """Run `work`, and perhaps one of the `others`, which begins a little later."""

        async def later(other: Callable[[], Awaitable[None]]) -> None:
            await asyncio.sleep(self.random.uniform(0.0, self.random.choice((0.1, 2.5, 2.5, 8.0))))
            await other()

        is_alone = self.only is not None or self.random.random() < 0.15
        await asyncio.gather(work, *([] if is_alone else [later(self.random.choice(others))]))

    def _new_machine(self) -> Machine:
        return Machine(next(self._hosts))

    def _running(self) -> list[SimMachine]:
        return [machine for machine in self.machines.values() if machine.is_on]

    def _change(self, goal: SiteGoal) -> Command:
        async def change(admin: Admin) -> object:
            report = await change_site(admin, self.site, goal)
            if report.left:
                self._switch_off(self.machines[self.site.load().find(report.left).machine.number])
            return report

        return change

    def _switch_off(self, machine: SimMachine) -> None:
        """Do what a command allows once the machine has left. No replica may depend on it any more."""
        if regions := [region for region in self.regions() if machine.number in region.voter_stores()]:
            raise Violation(f"{machine.host} is said to have left, and still votes in {regions[0]}")
        machine.has_left = True
        machine.power_off()

    def _adding(self, *machines: Machine) -> Command:
        return self._change(SiteGoal(add=machines))

    def _site_written(self) -> None:
        self.loop.world_later(self.random.uniform(0.2, 2.0), self._copy_folders)

    def _copy_folders(self) -> None:
        """Start the new machines, and those that get a meta-root, as the commands ask."""
        site = self.site.load()
        for node in site.active:
            number = node.machine.number
            if is_new := number not in self.machines:
                self.machines[number] = SimMachine(self, node)
            machine = self.machines[number]
            if is_new or (machine.is_on and node.has_meta_root and not machine.role("meta-root")):
                self.note("copied", machine.host)
                machine.copy_folder(site, self.cluster_id)
                machine.boot()

    def _recovery(self, machine: SimMachine, goal: MachineGoal) -> Command:
        async def recover(admin: Admin) -> MachineRecovered:
            try:
                report = await recover_machine(admin, machine, goal, self._confirm)
            except PreconditionFailed as refusal:
                # If no member's disk is left, the operator accepts the older data that a move has left behind.
                moved = re.fullmatch(r"region (\d+) has moved to other stores", str(refusal))
                if not (moved and int(moved[1]) in self._doomed_ids and f"--region {moved[1]}" in str(refusal.hint)):
                    raise
                report = await recover_machine(admin, machine, replace(goal, region_ids=[int(moved[1])]), self._confirm)
            self.given_up.clear()
            return report

        return recover

    def _confirm(self, plan: MachineRecovered) -> None:
        """Accept the losses that a recovery names."""
        ranges = [(loss.region.start_key, loss.region.end_key) for loss in plan.regions.recovered]
        ranges += [] if plan.root is None else self._without_majority
        self.note("confirmed", f"{'the meta-root, ' if plan.root else ''}{ranges}, empty: {plan.regions.emptied}")
        self.given_up += ranges
        self.acknowledged -= _within(ranges, self.acknowledged)
        if needless := _within(ranges, FIRST_KEYS) - _within(self._without_majority, FIRST_KEYS):
            raise Violation(f"a recovery gives up writes beside {min(needless)!r}, whose region has kept its majority")
        self.emptied |= _within(plan.regions.emptied, FIRST_KEYS)
        if needless := self.emptied - self.doomed:
            raise Violation(f"the hints give up {min(needless)!r}, although a disk with it is left")

    # -- the episodes -------------------------------------------------------------------------------------------------
    async def _add(self) -> None:
        await self._carelessly("add", self._adding(self._new_machine()))

    def _leaving(self) -> SimMachine:
        """Choose a machine that is to leave. It may be lost first."""
        machine = self.random.choice(self._running()[:4])
        if self.random.random() < 0.4 and not self.lost:
            self.note("lost", machine.host)
            self.lost.add(machine.number)
            machine.power_off()
        return machine

    async def _replace(self) -> None:
        goal = SiteGoal(add=[self._new_machine()], replaced=self._leaving().host)
        await self._carelessly(f"replace {goal.replaced}", self._change(goal))

    async def _remove(self) -> None:
        goal = SiteGoal(removed=self._leaving().host)
        await self._carelessly(f"remove {goal.removed}", self._change(goal))

    async def _move(self) -> None:
        region_id = self.random.choice([region.region_id for region in self.regions()] or [1])
        stores = self.random.sample(range(1, 5), 3)
        await self._carelessly(f"move {region_id} {stores}", _moving(region_id, stores))

    async def _expand(self) -> None:
        """Give the promoted directory its replicas."""
        seed, *others = (machine.store.config for machine in self.machines.values())
        targets = [Target(store.store_id, 100 + store.store_id, store.address) for store in others[:2]]
        await self._carelessly("expand", lambda admin: expand(admin, seed.address, 1, targets, command="expand"))

    async def _upgrade(self) -> None:
        """Restart the servers of one machine. Meanwhile another command may run, or a machine may be lost."""

        async def upgrade() -> None:
            machine = self.random.choice(self._running())
            await self._carelessly(f"upgrade {machine.host}", partial(rolling_restart, processes=machine), machine)

        await self._beside(upgrade(), upgrade, self._add, self._lose_one)

    async def _promote(self) -> None:
        """Move a directory into the site."""
        destination = Destination(coordinators=self.coordinator_addresses)
        leave = self.only is not None or self.random.random() < 0.7
        await self._promote_to(MigrationGoal(destination=destination, leave=leave))

    async def _promote_here(self) -> None:
        """Let a directory grow into a new cluster. That has one coordinator, and the hints start the other two."""
        await self._promote_to(MigrationGoal(automatic_placement=True, moves_leader=True))

    async def _promote_to(self, goal: MigrationGoal) -> None:
        host = self._new_source(is_in_site=goal.destination is None)
        host.fill(Path("store"))
        part_bytes = self.random.choice((PART_BYTES, SMALL_PART_BYTES))

        async def run(admin: Admin) -> object:
            job = MigrationRun(host, Path("store"), Path("store.cluster"), self._summary(), goal, wait_s=WAIT_S)
            job.part_bytes = part_bytes
            return await promote(admin, job)

        await self._bring_in(host, "promote", run)

    async def _restore(self) -> None:
        host = self._new_source(is_in_site=False)
        folder = LocalCluster(Path("source"), [])
        folder.outside, folder.machine = Outside(self.coordinator_addresses), Machine("source")

        async def run(admin: Admin) -> object:
            workdir = await fetch_backup(admin, host, folder, RestoreGoal("backups"))
            return await move_into_site(admin, host, folder, workdir, self._summary(), "restore")

        await self._bring_in(host, "restore", run)

    def _new_source(self, *, is_in_site: bool) -> SimHost:
        entries = {key: self.random.randbytes(FIRST_VALUE_BYTES) for key in FIRST_KEYS}
        self.source = SimHost(self, entries, is_in_site=is_in_site)
        return self.source

    def _summary(self) -> Summary:
        return Summary("promote", partial(self.note, "said"), brief=True, monotonic=self.loop.time)

    async def _bring_in(self, host: SimHost, name: str, command: Command) -> None:
        """Run a command that promotes a directory, beside a mishap. Its errors say that it must be repeated."""
        carelessly = partial(self._carelessly, name, command, scale=PROMOTION_SCALE)

        async def crash() -> None:
            for server in self.random.sample(host.servers(), min(len(host.servers()), 1)):
                self.note("crashed", server.name)
                server.process.kill()

        async def lose_power() -> None:
            self.note("no_power")
            self._kill_commands(None)
            host.lose_power()

        in_a_site = () if self.episode == "promote_here" else (self._add, self._lose_one, self._lose_one)
        await self._beside(carelessly(), carelessly, crash, lose_power, *in_a_site)
        await self._resume(name, command)

    async def _two(self) -> None:
        episodes = self.random.choices([self._add, self._replace, self._remove, self._move], k=2)
        await asyncio.gather(*(episode() for episode in episodes))

    async def _stop(self) -> None:
        machine = self.random.choice(self._running())
        await machine.stop(server.name for server in self.random.sample(machine.servers(), self.random.choice((1, 2))))

    async def _lose_one(self) -> None:
        machine = self.random.choice(self._running())
        self.note("lost", machine.host)
        self._kill_commands(machine)
        machine.power_off()
        await asyncio.sleep(self.random.uniform(0.0, 4.0))
        self._meet_fate(machine, self.random.choice(("gone", "new_disk", "old_disk")))

    async def _lose_most(self) -> None:
        """Lose all machines but one or two, and begin a recovery before any of them returns."""
        draw = self.random
        victims = draw.sample(self._running(), draw.choice((2, len(self.machines) - 1)))
        fates = {machine.number: draw.choice(("gone", "new_disk", "old_disk")) for machine in victims}
        left = self.machines.keys() - fates.keys()
        regions = self.regions()
        self._without_majority = [(one.start_key, one.end_key) for one in regions if not one.has_majority(left)]
        disks = left | {number for number, fate in fates.items() if fate == "old_disk"}
        doomed = [one for one in regions if not disks & one.stores()]
        self._doomed_ids = {one.region_id for one in doomed}
        self.doomed = {key for one in doomed for key in FIRST_KEYS if one.contains(key)}
        self.note("lost", f"{fates} with {regions}")
        for machine in victims:
            machine.power_off()
        await asyncio.sleep(draw.uniform(0.0, 3.0))

        survivor = draw.choice(self._running())
        if draw.random() < 0.3:
            survivor.power_off()
            survivor.boot()
        if draw.random() < 0.8:
            await self._carelessly(f"recover on {survivor.host}", self._recovery(survivor, MachineGoal()), survivor)
        for machine in victims:
            self._meet_fate(machine, fates[machine.number])

    def _meet_fate(self, machine: SimMachine, fate: str) -> None:
        self.note(fate, machine.host)
        if fate == "gone":
            self.lost.add(machine.number)
            return
        if fate == "new_disk":
            machine.replace_disk()
            machine.copy_folder(self.site.load(), self.cluster_id)
        machine.boot()

    # -- following the hints ------------------------------------------------------------------------------------------
    async def _status(self) -> Health | None:
        try:
            return judge(replace(await gather(sim_admin(self, self.judge), probe=True), is_site=True))
        except Unavailable as error:
            self._error_hints = [RECOVER_MACHINE] if isinstance(error, NoMetaRoot) else []
            return None

    async def _follow_hints(self, rounds: float = math.inf) -> None:
        """Do what the status suggests until it is healthy, or has been read `rounds` times.

        Problems that have only just appeared are waited out.
        """
        deadline = self.loop.time() + HEALTHY_S
        before: list[Hint] = []
        while (health := await self._status()) is None or not health["healthy"]:
            if (rounds := rounds - 1) < 0:
                return
            problems = ["nothing answers"] if health is None else health["problems"]
            if health is None:
                hints = self._error_hints
            else:
                answering = [row["address"] for row in health["coordinators"] if not row["error"]]
                hints = for_site(health["next"], health, SiteNames("site"), answering)
            self.note("status", problems)
            if self.loop.time() > deadline:
                raise Violation(f"the hints do not lead to healthy: {problems}, next {hints}")
            # An operator tries the harmless hints first, and does not insist on one that has not helped.
            options = [option for hint in hints if hint in before for option in self._options(hint, health)]
            if options := (self._starts() or options) if health is None else options:
                chosen = min(options, key=lambda option: (self._tried[option.name], option.risk))
                self._tried[chosen.name] += chosen.risk > Risk.NONE
                outcome = await chosen.run()
                if isinstance(outcome, NoKVError) and outcome.hint == RESTORE_SITE and self.doomed == set(FIRST_KEYS):
                    raise _NeedsBackup
            before = [] if options else hints
            await asyncio.sleep(PATIENCE_S)
        self.given_up.clear()

    def _starts(self) -> list[_Option]:
        """Return the options of starting a machine that can run, and whose servers do not all run."""

        async def boot(machine: SimMachine) -> None:
            self.note("up", machine.host)
            machine.boot()

        able = [one for one in self.machines.values() if one.number not in self.lost and not one.has_left]
        down = [one for one in able if not all(server.is_wanted for server in one.servers())]
        return [_Option("up", Risk.NONE, partial(boot, machine)) for machine in down]

    def _options(self, hint: Hint, health: Any) -> list[_Option]:
        """Return the ways to follow a hint. There are none if it only shows details, or if its condition is false."""

        def option(name: str, risk: Risk, command: Command, on: SimMachine | None = None) -> _Option:
            return _Option(name, risk, partial(self._command, name, command, on=on))

        members = () if health is None else (*health["meta_roots"], *health["stores"])
        lost_members = sorted(self.lost & {row["id"] for row in members})
        match hint.words:
            case ("cluster", "up", *_):
                return self._starts()
            case ("cluster", "start", name, _, folder):
                machine = self.machines[int(folder.removeprefix("node-"))]
                if any(server.name == name and not server.is_wanted for server in machine.servers()):
                    return [_Option(name, Risk.NONE, partial(machine.start, [name]))]
            case ("cluster", "recover", _, _, *words) if self.doomed or "--recreate-empty" not in words:
                goal = MachineGoal(recreate_empty="--recreate-empty" in words)
                risk = Risk.KEYS if goal.recreate_empty else Risk.WRITES
                name = " ".join(["cluster recover", *words])
                hosts = re.findall(r"\bon (host-\d+)", hint.note)  # The operator goes only where the note says.
                named = [one for one in self._running() if one.host in hosts or not hosts]
                return [option(f"{name} on {one.host}", risk, self._recovery(one, goal), one) for one in named]
            case ("cluster", "replace", _, host, *_) if health["lease_holder"]:
                named = [number for number in sorted(self.lost) if self.machines[number].host == host]
                return [option(f"replace host-{n}", Risk.MACHINES, partial(self._replace_lost, n)) for n in named]
            case ("cluster", "add", _, _, "NEW_HOST") if not lost_members:
                return [option("add", Risk.MACHINES, lambda admin: self._adding(self._new_machine())(admin))]
            case ("cluster", "add", _, _, "HOST") if not lost_members:
                nodes = [node for node in self.site.load().active if node.has_meta_root]
                return [option("add again", Risk.MACHINES, self._adding(*(Machine(n.machine.host) for n in nodes)))]
            case ("region", "replicate", _, replicas) if not lost_members:
                return [option("replicate", Risk.MACHINES, partial(repair, goal=Goal(replicas=int(replicas))))]
            case ("region", "move", region_id, _):
                stores = [row["id"] for row in health["stores"] if row["state"] == "up" and not row["drains"]]
                return [option("move", Risk.MACHINES, _moving(int(region_id), stores[:3]))]
        return []

    async def _replace_lost(self, number: int, admin: Admin) -> object:
        """Replace a lost machine, or continue the command that has begun to take it out."""
        site = self.site.load()
        node = site.nodes[number - 1]
        host = node.machine.host
        if not node.is_former:
            goal = SiteGoal(add=[self._new_machine()], replaced=host)
        elif (successor := site.successor_of(node)) is not None:
            goal = SiteGoal(add=[Machine(successor.machine.host)], replaced=host)
        else:
            goal = SiteGoal(removed=host)
        return await self._change(goal)(admin)


def _crash_out(life: Life) -> None:
    """End the coroutines of a process with an error. Unlike closing them, that lets asynchronous generators await."""
    for task in life.tasks:
        coroutine = task.get_coro()
        for _ in range(WAY_OUT_MAX):
            if not inspect.iscoroutine(coroutine) or inspect.getcoroutinestate(coroutine) != inspect.CORO_SUSPENDED:
                break
            with suppress(CrashPoint, Exception):  # The clean-up may fail, because its peers are gone.
                coroutine.throw(CrashPoint("the run has ended"))


def _moving(region_id: int, stores: Iterable[int]) -> Command:
    return lambda admin: move_region(admin, region_id, set(stores))


async def _awaited(command: Command, admin: Admin) -> object:
    return await command(admin)


def _within(ranges: list[KeyRange], keys: Iterable[bytes]) -> set[bytes]:
    return {key for key in keys for start, end in ranges if start <= key and (not end or key < end)}
