"""A scan ends, goes on where it was after a restart, and stores a bounded number of positions."""

import pytest

import nokv
from nokv._ext.redis.replies import CommandError
from nokv.gateways.redis.core.settings import Settings
from nokv.gateways.redis.storage.positions import RecentPositions, holds_positions
from tests.counts import sampled
from tests.support.knobs import knobs
from tests.unit.gateways.redis.commands import CountedSteps, command
from tests.unit.gateways.redis.serving import replies, serving

NAMES = [f"k{number:06}" for number in range(150)]
FILL = [*(f"SET {name} 1" for name in NAMES), f"SADD set {' '.join(NAMES)}"]


@pytest.fixture
async def scanned(tmp_path):
    with nokv.open(tmp_path) as db:
        database = CountedSteps(db)
        await command(database, *FILL)
        yield database


def forget(database):
    database.state.positions = RecentPositions()


async def walk(database, scan, count=7, *, forgets=False):
    cursor, found = b"0", []
    while True:
        cursor, page = await command(database, f"{scan} {cursor.decode()} COUNT {count}")
        found += page
        if cursor == b"0":
            return found
        if forgets:
            forget(database)


@pytest.mark.parametrize("alternates_gateways", [False, True])
@pytest.mark.parametrize(
    ("scan", "add", "remove"), [("SCAN", "SET {} 1", "DEL {}"), ("SSCAN set", "SADD set {}", "SREM set {}")]
)
async def test_a_scan_ends_beside_a_faster_writer_of_rising_names(scanned, scan, add, remove, alternates_gateways):
    scanned.state.has_other_gateways = alternates_gateways
    await command(scanned, add.format("z"))  # The rising names are not the last ones.
    cursor, found = b"0", []
    for turn in range(2 * len(NAMES) // 10 + 5):
        cursor, page = await command(scanned, f"{scan} {cursor.decode()}")
        found += page
        if cursor == b"0":
            break
        numbers = range(50 * turn, 50 * turn + 50)
        await command(scanned, *(add.format(f"k{number + len(NAMES):06}") for number in numbers))
        await command(scanned, *(remove.format(f"k{number:06}") for number in numbers))
        if alternates_gateways:
            forget(scanned)
    assert cursor == b"0" and b"z" in found and len(found) == len(set(found))


async def test_only_the_last_two_positions_of_a_running_scan_are_stored(scanned):
    await walk(scanned, "SSCAN set")
    cursors = [0]
    for _ in range(9):
        cursors.append(int((await command(scanned, f"SCAN {cursors[-1]}"))[0]))
    assert [advance.reached.cursor for advance in scanned.state.positions.take_unsaved()] == cursors[-2:]


async def test_a_scan_goes_on_after_a_restart_although_its_next_name_is_gone(tmp_path):
    async with serving(tmp_path, Settings()) as server:
        *_, (of_keys, _), (of_members, _) = await replies(server, *FILL, "SCAN 0 COUNT 90", "SSCAN set 0 COUNT 40")
    async with serving(tmp_path, Settings()) as server:
        await replies(server, f"DEL {NAMES[90]}", f"SREM set {NAMES[40]}")
        pages = await replies(server, ["SCAN", of_keys], ["SSCAN", "set", of_members])
    assert [page[0].decode() for _, page in pages] == [NAMES[91], NAMES[41]]


async def test_other_scans_neither_fill_the_store_nor_displace_a_paused_one(scanned, monkeypatch):
    monkeypatch.setattr("nokv.gateways.redis.storage.positions.ROWS", 4)
    scanned.state.has_other_gateways = True
    cursor, _ = await command(scanned, "SCAN 0 COUNT 101")
    await command(scanned, f"DEL {NAMES[101]}")
    for count in (1, 2, 3):
        assert len(await walk(scanned, "SCAN", count, forgets=True)) == len(NAMES)
    assert sum(map(holds_positions, scanned.db)) == 4
    assert (await command(scanned, f"SCAN {cursor.decode()}"))[1][0].decode() == NAMES[102]


@pytest.mark.parametrize("scan", sampled(["SCAN", "SSCAN set"], 2))
async def test_a_lost_position_is_searched_for(scanned, scan):
    found = await walk(scanned, scan)
    assert len(found) == len(set(found)) >= 150
    assert await walk(scanned, scan, forgets=True) == found
    with knobs({"gateways.redis.storage.positions.REMEMBERED_BYTES_MAX": 0}):
        assert await walk(scanned, scan) == found
    assert len(scanned.state.positions._newer) == 1


async def test_a_lost_position_of_a_deleted_key_begins_again(scanned):
    cursor, first = await command(scanned, "SCAN 0 COUNT 2")
    await command(scanned, f"DEL {NAMES[2]}")
    forget(scanned)
    assert (await command(scanned, f"SCAN {cursor.decode()} COUNT 2"))[1] == first
    with pytest.raises(CommandError, match="invalid cursor"):
        await command(scanned, "SCAN 12345")


async def test_names_with_the_same_hash_get_different_cursors(scanned, monkeypatch):
    def hashed(place):
        return int(place) + 1 if place.isdigit() else 1 << 40

    monkeypatch.setattr("nokv.gateways.redis.commands.cursors._hashed", hashed)
    assert len(await walk(scanned, "SCAN")) == 151
