"""The shell and the data commands on the cluster of examples/shop, which is named only by its address."""

import asyncio
import json
import re
from random import Random

import pytest

import nokv
from examples.shop.shop import Order, Shop
from nokv.admin.core.system import connect_admin
from nokv.api.hints import Target
from nokv.cluster.clients.store import StoreCalls
from nokv.dashboard.client import POLL_S, Watcher
from nokv.errors import NotSupported
from scripts.dev.record_shell import GUIDE, blocks_of
from scripts.dev.record_shop import record_shop, shop_cluster
from tests.e2e.cli.typing_in import typed
from tests.e2e.helpers.commands import call, ok
from tests.support.knobs import knobs
from tests.unit.cli.sized_stores import SAMPLED, fill, sizes

pytestmark = [pytest.mark.e2e, pytest.mark.long(ci=True), pytest.mark.timeout(300)]


@pytest.fixture
def address(tmp_path):
    with shop_cluster(tmp_path) as address:
        yield address


def test_the_recorded_session(tmp_path, address):
    search, correction, arrival, trouble = blocks = record_shop(tmp_path, address)
    assert re.findall("error: .*", "\n".join(blocks)) == ["error: the field 'cents' must be int, and not '4.50'"], (
        blocks
    )
    assert list(map(typed, blocks[:2])) == list(map(typed, blocks_of(GUIDE)[1:]))
    assert re.search(r"orders +301 .* declared", search) and re.search(r"customer +ready +301 ", search)
    assert "\n301\n" in correction and "orders: the records and indexes agree" in correction
    with nokv.connect(address) as db:
        [(number, order)] = Shop(db).orders_of("ada").items()
        assert order == Order(customer="ada", item="tea", cents=450) and not Shop(db).orders_of("adda")
    assert f'put {number} {{"customer":"ada"' in arrival
    assert re.search(r'(?m)^read .* report.py.* takings: \("tea", \d+\)', trouble), trouble
    assert re.search(r"(?m)^media .*\n  photo: +~100 +~20.0 MB", trouble), trouble
    assert re.search(r"(?m)^snapshot .* report.py", trouble), trouble
    watchers = json.loads(ok("blockers", "--json", "--db", address))["watchers"]
    assert all((row["ends_in_ms"] or 0) <= 75_000 for row in watchers), "the tail has ended, and cannot be resumed"


async def _dashboard_shows(address, bound):
    watcher = Watcher(connect_admin([address]), None, Target())
    async with asyncio.timeout(90), asyncio.TaskGroup() as group:
        polling = group.create_task(watcher.run(lambda: None))
        while bound not in [row.route.start for row in watcher.responses.rows]:
            await asyncio.sleep(POLL_S)
        polling.cancel()


def test_regions_and_sizes_honour_families(address, monkeypatch):
    at = ("--db", address)
    index = (*at, "--family", "by_customer")
    with nokv.connect(address) as db:
        db.family("by_customer", create=True).typed(key=(str, int), value=bytes).put_many(
            dict.fromkeys([("ada", 1), ("grace", 2)], b"")
        )
    assert '[by_customer: ("grace",), -)' in ok("region", "split", "--key", '("grace",)', *index)
    assert '[media: "", by_customer: ("grace",))' in ok("region", "split", *at, "--family", "media")
    listed = ok("regions", *index)
    assert listed.count("running") == 2 and listed.count('by_customer: ("grace",)') == 2
    asyncio.run(_dashboard_shows(address, 'by_customer: ("grace",)'))
    key = ok("scan", "--keys", "--typed", "--reverse", "--limit", 1, *index).strip()
    assert "a value of 0 bytes" in ok("explain", "get", key, *index)
    ok("region", "merge", "--key", '("grace",)', *index)
    ok("expire", key, "1h", *index)
    assert "expires" in ok("ttl", key, *index)
    assert json.loads(ok("del", key, "missing", "--json", *index))["deleted"] == 1
    assert call("exists", key, *index).returncode == 3

    with nokv.connect(address, timeout_s=60) as db, knobs(SAMPLED):
        truth = fill(db, Random(1), db.compact)
        found = sizes(*at, "--family", "plain") | sizes(*at, "--family", "other")
        assert found == pytest.approx(truth, rel=0.2)
        db.family("media").delete_range(prefix=b"thumb:")
        db.family("media").put_many((b"photo:%d" % number, b"") for number in range(50))
        assert sizes(*at, "--family", "media") == pytest.approx({"photo:": 10_000_000}, rel=0.2)

    async def earlier_release(*_):
        raise NotSupported("unknown method")

    monkeypatch.setattr(StoreCalls, "usage", earlier_release)
    assert sizes(*at, "--family", "other") == {"log/": truth["log/"]}
