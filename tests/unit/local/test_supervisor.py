"""A dead process is restarted and the interrupted operation is repeated. One killed on purpose stays down."""

import shutil
import tracemalloc
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from pathlib import Path

import pytest

from nokv.admin.core.admin import Admin
from nokv.admin.core.system import connect_admin
from nokv.errors import PreconditionFailed, Unavailable
from nokv.local import processes
from nokv.local.cluster import LocalCluster, last_error
from nokv.local.supervisor import PAUSE_S_MAX, RESTARTS_MAX, STEADY_S, Disturbed, MachineSupervisor, Supervisor
from tests.support.waiting import until


class FakeCluster(LocalCluster):
    """A cluster of process records without real processes. A pid above the kernel's limit counts as dead."""

    def __init__(self, path: Path) -> None:
        described = LocalCluster.create(path, meta_roots=1, stores=1)
        super().__init__(described.directory, described.records)
        self.started: list[str] = []
        self.dead: set[str] = set()

    def start(self, name: str, *, wait: bool = True, environment: dict[str, str] | None = None):  # type: ignore[no-untyped-def]
        self.started.append(name)
        record = self.get(name)
        record.pid, record.identity = 1, processes.identify(1)
        self.save()
        return record

    def die(self, name: str) -> None:
        record = self.get(name)
        record.pid, record.identity = 1, "somebody else"
        self.save()


def test_a_dead_process_is_started_again_and_the_verb_resumes(tmp_path: Path) -> None:
    cluster = FakeCluster(tmp_path / "c")
    told: list[str] = []
    supervisor = Supervisor(cluster, told.append)
    attempts: list[int] = []

    async def verb() -> str:
        attempts.append(1)
        if len(attempts) == 1:
            cluster.die("store-1")
            raise Unavailable("no store answers")
        return "done"

    assert connect_admin(poll_s=0).run(Admin.until, lambda: supervisor.attempt(verb), retry=()) == "done"
    assert cluster.started == told == supervisor.restarts == ["store-1"]
    supervisor.check()
    assert cluster.started == ["store-1"]  # a running process is not restarted, and no other is started


def test_a_failure_that_no_restart_explains_is_raised(tmp_path: Path) -> None:
    supervisor = Supervisor(FakeCluster(tmp_path / "c"))

    async def verb() -> None:
        raise PreconditionFailed("no")

    with pytest.raises(PreconditionFailed):
        connect_admin(poll_s=0).run(Admin.until, lambda: supervisor.attempt(verb), retry=())


def test_waiting_ends_at_a_restart(tmp_path: Path) -> None:
    cluster = FakeCluster(tmp_path / "c")
    supervisor = Supervisor(cluster)
    with supervisor.watching():
        supervisor.check_undisturbed()
        cluster.die("meta-root-1")
        with pytest.raises(Disturbed, match="meta-root-1"):
            supervisor.check_undisturbed()


@pytest.mark.long(ci=True)
def test_a_process_that_always_dies_is_given_up(tmp_path: Path) -> None:
    cluster = FakeCluster(tmp_path / "c")
    supervisor = Supervisor(cluster)
    for _ in range(RESTARTS_MAX):
        cluster.die("store-1")
        supervisor.check()
    cluster.die("store-1")
    with pytest.raises(Unavailable, match="not started again"):
        supervisor.check()


def test_a_machine_pauses_only_for_the_process_that_keeps_dying(tmp_path: Path) -> None:
    cluster, now, starts = FakeCluster(tmp_path / "c"), 0.0, []
    supervisor = MachineSupervisor(cluster, lambda _line: starts.append(now), lambda: now)
    cluster.supervision.take_over(is_unit=False)
    cluster.die("store-1")
    while len(starts) < RESTARTS_MAX + 2:
        supervisor.check()
        if starts[-1] == now:
            cluster.die("store-1")
        now += 0.5
    assert [after - before for before, after in pairwise(starts)] == [0.5, 1, 2, 4, 8, *[PAUSE_S_MAX] * 6]

    cluster.started.clear()
    cluster.die("coordinator-1")
    supervisor.check()
    assert cluster.started == ["coordinator-1"]

    now += STEADY_S
    for _ in range(2):
        cluster.die("store-1")
        supervisor.check()
        now += 0.5
    assert cluster.started == ["coordinator-1", "store-1", "store-1"]


def test_a_supervisor_serves_the_command_that_holds_the_lock(tmp_path: Path) -> None:
    cluster = FakeCluster(tmp_path / "c")
    supervisor = MachineSupervisor(cluster, lambda _line: None)
    cluster.supervision.take_over(is_unit=True)
    cluster.die("coordinator-1")
    with LocalCluster.load(cluster.directory).locked(), ThreadPoolExecutor(1) as command:
        asking = command.submit(cluster.supervision.ask_to_start, "store-1")
        until(cluster.supervision.requested)
        supervisor.check()  # It must not wait for the lock.
        supervisor.serve_requests()
        asking.result()
    assert cluster.started == ["store-1"]


def test_a_copy_of_a_folder_has_no_supervisor_and_a_dismissed_one_restarts_nothing(tmp_path: Path) -> None:
    cluster = FakeCluster(tmp_path / "c")
    cluster.supervision.take_over(is_unit=False)
    assert LocalCluster.load(shutil.copytree(cluster.directory, tmp_path / "copy")).supervision.supervisor() is None
    cluster.die("store-1")
    cluster.supervision.dismiss()
    supervisor = MachineSupervisor(cluster, lambda _line: None)
    supervisor.check()
    supervisor.run()
    assert cluster.started == []


def test_the_reason_of_a_death_is_found_without_reading_the_whole_log(tmp_path: Path) -> None:
    with open(tmp_path / "log", "wb") as log:
        log.seek(16 << 20)
        log.write(b"\nerror: no space\nstopped\n")
    tracemalloc.start()
    try:
        assert last_error(log.name) == "error: no space"
        assert tracemalloc.get_traced_memory()[1] < 8 << 20
    finally:
        tracemalloc.stop()
