"""The dashboard in headless Chromium, over a cluster of real processes. This test makes the pictures of the docs:

NOKV_SCREENSHOTS=docs/images pytest -s tests/e2e/operations/test_dashboard.py
"""

import json
import random
import re
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

import nokv
from nokv.errors import Unavailable
from nokv.local.cluster import LocalCluster
from nokv.local.first_start import first_start
from nokv.rpc.roles import Role
from tests.e2e.helpers.browser import (
    NARROW,
    SCREENSHOTS,
    WIDE,
    Page,
    check_accessible,
    expect,
    needs_chromium,
    open_page,
    screenshot,
)
from tests.e2e.helpers.commands import ok
from tests.support.admin import AdminClient, CoordinatorAdmin, RootAdmin
from tests.support.waiting import until_resolved
from tests.unit.dashboard.scenes import TOKENS, serving

pytestmark = [pytest.mark.e2e, needs_chromium, pytest.mark.timeout(400)]

TABLES = ["carts", "events", "invoices", "items", "jobs", "orders", "prices", "sessions", "users"]
MARKUP = "<img src=x onerror=alert(1)>"


@pytest.fixture
def cluster(memory_path: Path) -> Iterator[LocalCluster]:
    """Yield one replica of a promoted directory and two empty stores. Snapshots are throttled to be visible.

    A slow sync could move a lease or a leader between the choice of a drill's victim and the drill.
    """
    rng, data = random.Random(1), memory_path / "data"
    with nokv.open(data) as db:
        for number in range(2_500):
            db.put(f"{rng.choice(TABLES)}/{number}".encode(), rng.randbytes(1000))
    ok("migrate", "init", "--workdir", data, "--store", 1, "--region", 1, "--peer", 101)
    directory = Path(tempfile.mkdtemp(prefix="nokv-")) if SCREENSHOTS else memory_path / "c"  # it appears on the page
    options = {"store": ["--snapshot-rate", "1"]}
    found = LocalCluster.create(directory, coordinators=2, seed=data, no_tls=True, options=options)
    try:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("NOKV_STORE_OPTIONS", "write_buffer_bytes=1048576")  # so that there are compactions to see
            first_start(found, [(1, 101)], seeded=True)
        yield found
    finally:
        ok("cluster", "down", "--dir", found.directory)


@contextmanager
def load(cluster: LocalCluster) -> Iterator[None]:
    done, rng = threading.Event(), random.Random(2)

    def work() -> None:
        with nokv.connect(cluster.coordinator_addresses) as db:
            while not done.wait(0.02 if SCREENSHOTS else 0.25):
                table = rng.choice(TABLES)
                keys = [f"{table}/{rng.randrange(2_500)}".encode() for _ in range(60)]
                with suppress(Unavailable):  # the test kills leaders
                    db.put_many((key, f"{rng.random():0400}".encode()) for key in keys[:20])
                    db.get_many(keys)

    with ThreadPoolExecutor(1) as pool:
        working = pool.submit(work)
        try:
            yield
        finally:
            done.set()
        working.result()


@pytest.mark.long(ci=True)
def test_an_expansion_a_leader_kill_and_a_lease_hand_over(cluster: LocalCluster) -> None:
    links = json.loads(ok("cluster", "up", "--dir", cluster.directory, "--drills", "--detach", "--json"))["dashboard"]
    with open_page() as (page, errors):
        asked: list[str] = []
        page.on("request", lambda request: asked.append(request.url))
        page.goto(links["admin"])
        expect(page.locator("#health")).to_contain_text("Degraded8 of 8 processes answer")
        expect(page.locator("#problems")).to_contain_text("region 1 has only one replica")
        expect(page.locator("#stores .memory dd")).to_have_text([re.compile(r"[\d.]+ MiB")] * 3)
        expect(page.locator("#stores")).to_contain_text(f"all processes run {nokv.__version__}")
        assert "token" not in page.url
        with load(cluster):
            expect(page.locator("#operations")).to_contain_text("peak")
            expect(page.locator("#latency")).to_contain_text("peak")
            expand(page, cluster)
            if SCREENSHOTS:
                for table in TABLES[1:]:
                    ok("region", "split", "--dir", cluster.directory, "--key", f"{table}/")
                page.wait_for_timeout(40_000)  # the charts fill, and the leaders spread
            kill_a_leader(page, cluster)
            hand_the_lease_over(page, cluster)
        elect_a_root_leader(page, cluster)
        ok("region", "split", "--dir", cluster.directory, "--key", MARKUP)
        expect(page.locator("#regions tbody")).to_contain_text(MARKUP)
        assert page.locator("main img").count() == 0
        assert errors == []
        assert all(url.startswith(page.url) for url in asked)
    logged = [json.loads(line) for line in (cluster.directory / "drills.log").read_text().splitlines()]
    assert [(one["who"], one["fault"], one["state"]) for one in logged[1::2]] == [
        ("operator", "kill", "passed"),
        ("operator", "partition", "passed"),
    ]
    log = (cluster.directory / "dashboard.log").read_text()
    assert re.search(r"start drill kill store-\d, asked by operator \(admin\) at 127.0.0.1: done", log)
    assert links["admin"].partition("=")[2] not in log


@pytest.mark.long(ci=True)
def test_the_page_agrees_with_the_status_about_a_coordinator_that_was_added_later(memory_path: Path) -> None:
    folder = memory_path / "c"
    ok("cluster", "up", "--db", folder, "--meta-roots=1", "--stores=1", "--detach")
    try:
        cluster = LocalCluster.load(folder)
        (first,) = cluster.coordinator_addresses
        with serving(cluster=cluster, coordinators=[first]) as by_folder, serving(coordinators=[first]) as by_address:
            with open_page() as (page, _errors):
                other = page.context.new_page()
                pages = {folder: page, first: other}
                for one, server in ((page, by_folder), (other, by_address)):
                    one.goto(f"{server.url}/#token={TOKENS[Role.READER].secret}")

                def see(health: str, *, in_status: tuple[object, ...] = (folder, first)) -> None:
                    for db, one in pages.items():
                        expect(one.locator("#health")).to_contain_text(health)
                        if db in in_status:
                            problems = json.loads(ok("cluster", "status", "--db", db, "--json"))["problems"]
                            expect(one.locator("#problems div:first-child li")).to_have_text(problems)

                see("Healthy3 of 3 processes")
                ok("cluster", "up", "--db", folder, "--coordinators=2", "--detach")
                see("Healthy4 of 4 processes")
                ok("cluster", "kill", "coordinator-2", "--db", folder)
                see("Degraded3 of 4 processes answer · 1 problem")
                expect(page.locator("#problems code")).to_have_text(f"nokv cluster start coordinator-2 --db {folder}")

                ok("cluster", "start", "coordinator-2", "--db", folder)
                see("Healthy4 of 4 processes")
                ok("cluster", "kill", "coordinator-1", "--db", folder)
                for one in pages.values():
                    expect(one.locator("#leaders")).to_contain_text("coordinator-2 has the lease")
                see("Degraded3 of 4 processes answer · 1 problem", in_status=(folder,))
    finally:
        ok("cluster", "down", "--db", folder)


@pytest.mark.long(ci=True)
def test_a_stopped_cluster_keeps_its_regions_on_the_page_and_starts_with_one_command(memory_path: Path) -> None:
    folder = memory_path / "c"
    links = json.loads(ok("cluster", "up", "--db", folder, "--stores=1", "--dashboard", "--detach", "--json"))
    try:
        ok("region", "split", "--db", folder, "--key", "m")
        cluster = LocalCluster.load(folder)
        with serving(cluster=cluster, coordinators=cluster.coordinator_addresses) as alone, open_page() as (page, _):
            other = page.context.new_page()
            page.goto(links["dashboard"]["reader"])
            other.goto(f"{alone.url}/#token={TOKENS[Role.READER].secret}")
            for one in (page, other):
                expect(one.locator("#health")).to_contain_text("2 regions with a leader")

            for role in ("store", "coordinator", "meta-root"):
                for record in cluster.role(role):
                    ok("cluster", "kill", record.name, "--db", folder)
            for one in (page, other):
                expect(one.locator("#problems code")).to_have_text([f"nokv cluster up --detach --db {folder}"])
                expect(one.locator("#last-known")).to_contain_text("2 regions are shown as last known")
                expect(one.locator("#regions td.unknown")).to_have_count(2)
            check_accessible(page)
            (hint,) = json.loads(ok("status", "--db", folder, "--json"))["hints"]
            ok(*hint["words"], *hint["target"])
            expect(page.locator("#health")).to_contain_text("2 regions with a leader")
            expect(page.locator("#last-known")).to_have_count(0)

            page.keyboard.press("p")
            ok("cluster", "down", "--db", folder)
            expect(page.locator("#health")).to_have_text("Not known")
            expect(other.locator("#last-known")).to_contain_text("2 regions are shown as last known")
    finally:
        ok("cluster", "down", "--db", folder)


def expand(page: Page, cluster: LocalCluster) -> None:
    first, *others = cluster.role("store")
    targets = [word for one in others for word in ("--target", f"{one.id}:{one.id}01@{one.address}")]
    targets += ["--workdir", first.workdir]
    with ThreadPoolExecutor(1) as pool:
        expanding = pool.submit(ok, "migrate", "expand", "--addr", first.address, "--region", 1, "--wait", 90, *targets)
        page.get_by_text("store-3: copying" if SCREENSHOTS else ": copying").first.wait_for()
        screenshot(page, "expansion", whole=False)
        expanding.result()
    expect(page.locator("#migration")).to_contain_text(re.compile("finished.*store-2: votes.*store-3: votes"))
    expect(page.locator("#events")).to_contain_text("Region 1 has its new voters")
    expect(page.locator("#regions .replica")).to_have_count(3)


def kill_a_leader(page: Page, cluster: LocalCluster) -> None:
    def leads(address: str) -> bool:
        with AdminClient(address) as store:
            return store.region_status(1).is_leader

    victim = who(cluster, "store", leads)
    with drill(page, "kill", victim, "Other stores take the lead"):
        heir = who(cluster, "store", leads, but=victim)
        shown(page, "the new leader of a region", "tbody tr:first-child .replica.leader", heir[-1])
        expect(page.locator(f"[data-name={victim}] .badge")).to_have_text("killed")
        expect(page.locator("#drills .seen")).to_have_count(2)
        check_accessible(page)
        screenshot(page, "leader-kill")
        page.set_viewport_size(NARROW)
        page.evaluate("scrollTo(0, 0)")
        expect(page.locator("#problems code")).to_have_text(f"nokv cluster start {victim} --db {cluster.directory}")
        expect(page.locator("#stores .silent", has_text=victim)).to_be_in_viewport(ratio=1)
        screenshot(page, "narrow", whole=False)
        page.set_viewport_size(WIDE)
    page.get_by_role("button", name=f"{victim} does not answer").first.click()
    expect(page.locator("#link")).to_have_text("paused")
    expect(page.locator(f"[data-name={victim}]")).to_contain_text("no answer for")
    page.keyboard.press("Escape")
    expect(page.locator("#health")).to_contain_text("Healthy")
    page.mouse.click(0, 0)


def hand_the_lease_over(page: Page, cluster: LocalCluster) -> None:
    def holds(address: str) -> bool:
        with CoordinatorAdmin(address) as coordinator:
            return coordinator.status().lease_holder

    page.keyboard.press("t")
    victim = who(cluster, "coordinator", holds)
    wires = page.locator("#wires").inner_html()
    with drill(page, "partition", victim, "Another coordinator takes the lease"):
        heir = who(cluster, "coordinator", holds, but=victim)
        shown(page, "the new holder of the lease", "#lease-holder", heir)
        expect(page.locator("#drills .seen")).to_have_count(2)
        expect(page.locator("#events")).to_contain_text(f"granted to {heir}")
        expect(page.locator("#wires path")).to_have_count(4)
        assert page.locator("#wires").inner_html() != wires
        page.evaluate("document.getElementById('wires').scrollIntoView()")
        screenshot(page, "lease", whole=False)


def elect_a_root_leader(page: Page, cluster: LocalCluster) -> None:
    def leads(address: str) -> bool:
        with RootAdmin(address) as root:
            status = root.status()
        return status.leader_id == status.node_id

    page.set_viewport_size(NARROW)
    victim = who(cluster, "meta-root", leads)
    ok("cluster", "kill", victim, "--dir", cluster.directory)
    shown(page, "the new leader of the meta-roots", "#root-leader", who(cluster, "meta-root", leads, but=victim))
    check_accessible(page)


@contextmanager
def drill(page: Page, fault: str, name: str, promised: str) -> Iterator[None]:
    expect(page.locator("#health")).to_contain_text("Healthy")
    for label, value in (("Fault", fault), ("Process", name), ("Duration", "120")):
        page.get_by_label(label, exact=True).select_option(value)
    page.get_by_role("button", name="Plan", exact=True).press("Enter")
    expect(page.locator("#drills")).to_contain_text(promised)
    page.get_by_role("button", name=f"Run: {fault} {name}").press("Enter")
    yield
    page.get_by_role("button", name="Undo the fault now").press("Enter")
    expect(page.locator("#verdict")).to_have_text("passed")


def who(cluster: LocalCluster, role: str, is_it: Callable[[str], bool], but: str = "") -> str:
    """Return the name of the matching process, asking the processes themselves instead of the dashboard."""
    found: list[str] = []

    def missing() -> str:
        found.extend(one.name for one in cluster.role(role) if one.name != but and is_it(one.address))
        return "" if found else f"no {role} leads"

    until_resolved(missing)
    return found[0]


def shown(page: Page, what: str, selector: str, text: str) -> None:
    """Wait until the page shows the text, and print how long that took."""
    began = time.monotonic()
    page.wait_for_function(
        "([at, text]) => document.querySelector(at)?.textContent.includes(text)", arg=[selector, text]
    )
    print(f"{what} was on the page after {time.monotonic() - began:.2f} s")
