"""Headless Chromium for the tests of the dashboard. NOKV_SCREENSHOTS names a folder for their pictures."""

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

pytest.importorskip("axe_playwright_python")

from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import Page, expect, sync_playwright

CHROMIUM = os.environ.get("NOKV_CHROMIUM") or shutil.which("chromium") or shutil.which("google-chrome")
SCREENSHOTS = os.environ.get("NOKV_SCREENSHOTS")
FLAGS = ["--disable-gpu", "--disable-quic", "--disable-background-networking", "--disable-component-update"]
WIDE, NARROW = {"width": 1440, "height": 900}, {"width": 360, "height": 740}
PATIENCE_MS = 60_000
HIDE_VERSIONS = """() => {
    const sheet = new CSSStyleSheet();  // The page's content security policy refuses a <style> element.
    sheet.replaceSync("#stores .version, #stores h2 small { visibility: hidden }");
    document.adoptedStyleSheets = [sheet];
}"""

needs_chromium = pytest.mark.skipif(CHROMIUM is None, reason="needs Chromium on PATH, or NOKV_CHROMIUM")


@contextmanager
def open_page() -> Iterator[tuple[Page, list[str]]]:
    """Yield a browser page and a list that collects its console errors."""
    expect.set_options(timeout=PATIENCE_MS)
    with sync_playwright() as playwright, playwright.chromium.launch(executable_path=CHROMIUM, args=FLAGS) as browser:
        page = browser.new_context(viewport=WIDE, color_scheme="dark", reduced_motion="reduce").new_page()
        page.set_default_timeout(PATIENCE_MS)
        errors: list[str] = []
        page.on("console", lambda message: errors.append(message.text) if message.type == "error" else None)
        page.on("pageerror", lambda error: errors.append(str(error)))
        yield page, errors


def check_accessible(page: Page) -> None:
    """axe-core finds nothing of any severity, and the page is no wider than the window."""
    results = Axe().run(page)
    assert results.violations_count == 0, results.generate_report()
    assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")


def screenshot(page: Page, name: str, *, whole: bool = True) -> None:
    """Save a picture for the manual. It leaves out the version numbers, which the next release would make wrong."""
    if SCREENSHOTS:
        page.evaluate(HIDE_VERSIONS)
        page.screenshot(path=Path(SCREENSHOTS) / f"dashboard-{name}.png", full_page=whole)
