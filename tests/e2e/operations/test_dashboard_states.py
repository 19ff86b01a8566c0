"""The dashboard in headless Chromium with canned responses: its states, keyboard use, and cross-site protection."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from nokv.rpc.roles import Role
from tests.e2e.helpers.browser import Page, check_accessible, expect, needs_chromium, open_page
from tests.unit.dashboard.scenes import TOKENS, healthy, serving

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

    responses = healthy(0)
    with serving(responses) as server:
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
        for process in responses.processes.values():
            process.error = "<b>refused</b>"
        see("broken", "store-3: <b>refused</b>")
    see("stale", "No news from the dashboard's server")
    with serving(healthy(1), server.url.removeprefix("http://")):
        expect(page.locator("#health")).to_contain_text("Healthy")


def test_ten_thousand_regions_by_keyboard(page: Page) -> None:
    responses = healthy(10_000)
    first, second, _ = responses.of("store")
    with serving(responses) as server:
        page.goto(f"{server.url}/#token={SECRET}")
        health = expect(page.locator("#health"))
        health.to_contain_text("10,000 regions with a leader")
        assert page.locator("*").count() < 800
        page.keyboard.press("p")
        first.error = "refused"
        expect(page.locator("#timeline")).to_contain_text("2 newer events")
        health.to_contain_text("Healthy")
        second.leads |= first.leads
        page.keyboard.press("Escape")
        health.to_contain_text("Degraded")
        page.keyboard.press("ArrowLeft")
        page.keyboard.press("ArrowLeft")
        expect(page.locator("#problems")).to_contain_text("no leader in 3,334 regions")
        check_accessible(page)
        page.keyboard.press("ArrowRight")
        health.to_contain_text("Degraded")
        page.keyboard.type("/k09999")
        expect(page.locator("tbody th")).to_have_text(["9998", "9999"])
        page.locator("#map").click(position={"x": 1, "y": 1})
        expect(page.locator(".chosen th")).to_have_text("1")
        with page.expect_download() as saved:
            page.get_by_role("button", name="Save").press("Enter")
        assert len(saved.value.path().read_text().splitlines()) == 3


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
