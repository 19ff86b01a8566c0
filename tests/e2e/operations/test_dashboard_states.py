"""The dashboard in headless Chromium with canned responses: its states, keyboard use, and cross-site protection."""

import threading
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from nokv.dashboard.events import Event
from nokv.dashboard.model import Model
from nokv.dashboard.tokens import Token
from nokv.pb import admin_pb2
from nokv.rpc.roles import Role
from tests.e2e.helpers.browser import Page, check_accessible, expect, needs_chromium, open_page
from tests.unit.dashboard.scenes import TOKENS, healthy, lead, lose, serving

pytestmark = [pytest.mark.e2e, pytest.mark.long, needs_chromium, pytest.mark.timeout(300)]
SECRET = TOKENS[Role.ADMIN].secret


@pytest.fixture
def page() -> Iterator[Page]:
    with open_page() as (page, errors):
        yield page
    assert all(any(word in error for word in ("Failed to load", "CORS", "frame-ancestors")) for error in errors), errors


def test_locked_loading_empty_broken_and_stale(page: Page, tmp_path: Path) -> None:
    def see(name: str, text: str) -> None:
        expect(page.locator("#page")).to_contain_text(text)
        check_accessible(page)
        page.screenshot(path=tmp_path / f"{name}.png")

    facts = healthy(0)
    with serving(facts) as server:
        page.goto(server.url)
        see("locked", "This page needs a token")
        page.goto(f"{server.url}/#token=wrong")
        see("refused", "This token is not valid")
        page.get_by_label("Token").fill(SECRET)
        page.keyboard.press("Enter")
        see("empty", "No region yet")
        expect(page.locator("#drills")).to_have_count(0)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(server.model, "frame", lambda _cursor: {})
            page.reload()
            see("loading", "Asking the cluster")
        facts.stores[3].problems = ("<b>refused</b>",)
        see("broken", "store 3: <b>refused</b>")
    see("stale", "No news from the dashboard's server")
    with serving(healthy(1), server.url.removeprefix("http://")):
        expect(page.locator("#health")).to_contain_text("Healthy")


def test_ten_thousand_regions_by_keyboard(page: Page) -> None:
    facts = healthy(10_000)
    with serving(facts) as server:
        page.goto(f"{server.url}/#token={SECRET}")
        health = expect(page.locator("#health"))
        health.to_contain_text("10,000 regions with a leader")
        assert page.locator("*").count() < 800
        page.keyboard.press("p")
        led = lose(facts, 1)
        expect(page.locator("#timeline")).to_contain_text("2 newer events")
        health.to_contain_text("Healthy")
        elected = replace(facts, leaders=dict(facts.leaders))
        for region in led:
            lead(elected, region, 2)
        facts.leaders = elected.leaders
        page.keyboard.press("Escape")
        health.to_contain_text("Degraded")
        page.keyboard.press("ArrowLeft")
        page.keyboard.press("ArrowLeft")
        expect(page.locator("#problems")).to_contain_text("3,334 regions have no leader")
        check_accessible(page)
        page.keyboard.press("ArrowRight")
        health.to_contain_text("Degraded")
        page.keyboard.type("/k09999")
        expect(page.locator("tbody th")).to_have_text(["9999"])
        page.locator("#map").click(position={"x": 1, "y": 1})
        expect(page.locator(".chosen th")).to_have_text("1")
        with page.expect_download() as saved:
            page.get_by_role("button", name="Save").press("Enter")
        assert len(saved.value.path().read_text().splitlines()) == 3


@pytest.mark.long(ci=True)
def test_the_search_finds_the_region_that_holds_a_key(page: Page) -> None:
    long = b"v" * 100  # The page shortens such bounds.
    with serving(healthy([b"user:1000", b"user:5000", long + b"1", long + b"2", b"\x80" + bytes(7)])) as server:
        page.goto(f"{server.url}/#token={SECRET}")
        for text, regions, holder, reading in [
            ("user:3000", "2", "2", "Read as the key user:3000: region 2 holds it."),
            ("user:5000", "3", "3", "region 3 holds it."),
            ("a", "1", "1", "region 1 holds it."),
            (f"{long.decode()}15", "4", "4", "region 4 holds it."),
            ("int(7)", "6", "6", "Read as the key int(7)"),
            ("user:", "123", "1", "of 2 other regions"),
            ("store-2", "25", "", "Read as a store: store-2 leads 2 regions."),
            ("4", "41", "1", "Read as the id of region 4. Also read as the key 4"),
            ("hex:757365723a32", "2", "2", "Read as the key user:2"),
        ]:
            page.get_by_label("Find regions").fill(text)
            expect(page.locator("#reading")).to_contain_text(reading)
            expect(page.locator("tbody th")).to_have_text(list(regions))
            expect(page.locator("tbody tr:has-text('holds the key') th")).to_have_text(list(holder))

        page.get_by_label("Find regions").fill(f"{long.decode()}15")
        expect(page.locator("tbody summary")).to_have_text("vvvvvvv⋯vvvvvvvvv1 … vvvvvvv⋯vvvvvvvvv2")
        page.locator("tbody summary").click()
        expect(page.locator("tbody dd:visible")).to_have_text([f"{long.decode()}1", f"{long.decode()}2"])
        check_accessible(page)
        page.get_by_label("Find regions").fill("0xzz")
        expect(page.locator("#regions .empty")).to_contain_text("is not hexadecimal")


@pytest.mark.long(ci=True)
def test_a_pause_freezes_neither_the_staleness_nor_a_search(page: Page) -> None:
    facts = healthy([b"m"])
    with serving(facts) as server:
        page.goto(f"{server.url}/#token={SECRET}")
        page.get_by_label("Find regions").fill("store-3")
        expect(page.locator("#reading")).to_contain_text("store-3 leads no region")
        expect(page.locator("tbody tr")).to_have_count(0)
        page.get_by_role("button", name="Pause").click()
        expect(page.locator("#link")).to_have_text("paused")
        lose(facts, 3)
        expect(page.locator(".banner")).to_contain_text("Now: Degraded.")
        expect(page.locator("#health")).to_contain_text("Healthy")
        port, began_ms = server.url.removeprefix("http://"), server.model.began_ms
    expect(page.locator("#link")).to_have_text("stale")
    expect(page.locator("#health")).to_have_text("Not known")

    # A pause that begins without news ends its staleness too. The same server is back, as after a network failure.
    page.get_by_role("button", name="Go live").click()
    page.get_by_role("button", name="Pause").click()
    page.get_by_label("Find regions").fill("z")
    expect(page.locator("#reading")).to_contain_text("The search keeps trying")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("nokv.dashboard.server.Model", lambda *given: Model(*given[:2], began_ms))
        with serving(facts, port):
            expect(page.locator("#link")).to_have_text("paused")
            expect(page.locator("#reading")).to_have_text("Read as the key z: region 2 holds it.")


@pytest.mark.long(ci=True)
def test_a_page_keeps_its_timeline_when_the_dashboard_restarts(page: Page) -> None:
    facts, events = healthy(1), page.locator("#events .what")
    with serving(facts) as server:
        page.goto(f"{server.url}/#token={SECRET}")
        expect(page.locator("#health")).to_contain_text("Healthy")
        lose(facts, 2)
        expect(events).to_have_text(["store-2 does not answer"])

    # A page without news stays grey while it is paused.
    expect(page.locator("#health")).to_have_text("Not known")
    page.keyboard.press("Shift+P")
    expect(page.locator(".banner")).to_contain_text("Paused without news")
    expect(page.locator("#health")).to_have_text("Not known")

    # The new dashboard has other tokens, and numbers its events from the start.
    token = Token("another", Role.READER, "another-" * 6)
    with serving(facts, server.url.removeprefix("http://"), tokens=[token]):
        expect(page.locator("#page")).to_contain_text("This token is not valid")
        page.goto(f"{server.url}/#token={token.secret}")
        expect(page.locator("#link")).to_have_text("live")
        lose(facts, 3)
        expect(events).to_contain_text(["store-3 does not answer", "was restarted", "store-2 does not answer"])
        expect(page.get_by_role("button", name="store-2 does not answer")).to_have_count(0)
        page.get_by_role("button", name="store-3 does not answer").click()
        expect(page.locator("[data-name=store-3]")).to_contain_text("no answer for")


def test_going_live_returns_to_the_newest_events(page: Page) -> None:
    facts = healthy(1)
    with serving(facts) as server:
        for number in range(50):
            server.model.note(Event("truth", f"event {number}"), time_ms=number)
        page.goto(f"{server.url}/#token={SECRET}")
        page.get_by_role("button", name="Pause").click()
        expect(page.locator("#link")).to_have_text("paused")
        page.get_by_text("event 0", exact=True).scroll_into_view_if_needed()
        expect(page.get_by_text("event 49")).not_to_be_in_viewport()
        page.get_by_role("button", name="Go live").click()
        lose(facts, 2)
        expect(page.locator("#events").get_by_text("store-2 does not answer")).to_be_in_viewport()


@pytest.mark.parametrize("width", [900, 1280, 1440])
def test_no_name_or_figure_is_cut_off(page: Page, width: int) -> None:
    page.set_viewport_size({"width": width, "height": 800})
    with serving(healthy(3)) as server:
        counters = admin_pb2.StoreFigures(disk_bytes=123 << 30, disk_free_bytes=123 << 30, memory_bytes=123 << 20)
        counters.disk_size_bytes = 1 << 40
        server.model.responses.counters = dict.fromkeys((1, 2, 3), counters)
        page.goto(f"{server.url}/#token={SECRET}")
        expect(page.locator("#leaders")).to_contain_text("meta-root-1 leads · coordinator-1 has the lease · store-1")
        too_wide = "all => all.filter((one) => one.scrollWidth > one.clientWidth).map((one) => one.textContent)"
        assert page.locator(".member h3, #stores li, #stores dl, #stores dl div").evaluate_all(too_wide) == []


@pytest.mark.long(ci=True)
def test_another_site_can_neither_read_nor_act_nor_frame(page: Page, tmp_path: Path) -> None:
    files = partial(SimpleHTTPRequestHandler, directory=tmp_path)
    with serving(healthy(1)) as server, ThreadingHTTPServer(("127.0.0.1", 0), files) as other:
        threading.Thread(target=other.serve_forever, daemon=True).start()
        (tmp_path / "index.html").write_text(f'<iframe src="{server.url}/"></iframe>')
        try:
            page.goto(f"{server.url}/#token={SECRET}")
            expect(page.locator("#health")).to_contain_text("Healthy")
            page.goto(f"http://127.0.0.1:{other.server_port}/")
            assert page.frames[1].locator("#page").count() == 0
            attempt = "([url, options]) => fetch(url, options).then(() => 'answered', () => 'blocked')"
            for method, path in (("GET", "state"), ("POST", "drill/start")):
                for options in ({}, {"mode": "no-cors"}, {"headers": {"Authorization": f"Bearer {SECRET}"}}):
                    assert (
                        page.evaluate(attempt, [f"{server.url}/api/{path}", {"method": method, **options}]) == "blocked"
                    )
        finally:
            other.shutdown()


def test_the_drill_that_runs_is_the_one_that_was_planned(page: Page) -> None:
    held = []
    page.route("**/api/drill/*", lambda route: held.append(route))
    with serving(healthy(1)) as server:
        page.goto(f"{server.url}/#token={SECRET}")
        expect(page.locator("#health")).to_contain_text("Healthy")
        page.evaluate("import('./state.js').then(({state}) => { state.session.drills = 'allowed' })")
        for process in ("store-1", "store-2"):
            page.get_by_label("Process").select_option(process)
            page.get_by_role("button", name="Plan").click()
        held.pop().fulfill(json={"state": "planned", "fault": "kill", "process": "store-1", "steps": []})
        with page.expect_request("**/api/drill/start") as started:
            page.get_by_role("button", name="Run: kill store-1").click()
        assert started.value.post_data_json["process"] == "store-1"
