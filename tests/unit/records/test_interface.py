"""`declare`, `add`, `patch` and indexes behave alike on every kind of handle."""

import json
from dataclasses import dataclass, field, replace
from datetime import timedelta

import pytest

import nokv
from nokv._ext.typed.rows import encode_int
from tests.unit.records.issues import START, Issue, Status, declare_issues, entered, issue, listed, resolved

HOUR = timedelta(hours=1)


async def keys_of(index, **bounds):
    return await listed(index.scan(values=False, **bounds))


async def test_add_gives_numbers_and_refuses_duplicates(db):
    issues = await declare_issues(db)
    first = await resolved(issues.add(Issue(0, "web", "Login fails", START)))
    assert (await resolved(issues.get(first))).id == first == 1
    assert await resolved(issues.add(issue(40))) == 40
    await resolved(issues.delete(40))
    assert await resolved(issues.add(Issue(0, "web", "Logout fails", START))) > 40
    with pytest.raises(nokv.Duplicate, match="key 1 "):
        await resolved(issues.add(issue(1)))
    with pytest.raises(nokv.Duplicate, match="'title'"):
        await resolved(issues.add(Issue(0, "web", "LOGIN FAILS", START)))
    assert await resolved(issues.count()) == await resolved(issues.index("board").count()) == 2
    assert "nokv:records" not in await resolved(db.families())


async def test_an_index_pages_finds_and_summarizes(db):
    issues = await declare_issues(db)
    records = {n: issue(n, "web" if n % 2 else "app", points=n, labels=["a", "b"][: n % 3]) for n in range(1, 201)}
    await resolved(issues.put_many(records))
    board = issues.index("board")
    page = await listed(board.scan(prefix=("web", Status.OPEN), reverse=True, limit=3))
    assert page == [(n, records[n]) for n in (199, 197, 195)]
    after = ("web", Status.OPEN, records[195].updated, 195)
    assert await keys_of(board, prefix="web", reverse=True, after=after) == list(range(193, 0, -2))
    assert await resolved(issues.index("title").find("web", "ISSUE 7")) == (7, records[7])
    assert await resolved(issues.index("title").find("app", "Issue 7")) is None
    assert await resolved(issues.index("label").count(prefix="b")) == len(range(2, 201, 3))
    assert await listed(board.scan(prefix="app", limit=1, fields=("title", "points"))) == [(2, ("Issue 2", 2))]
    by_project = await resolved(issues.summary("points", by="project"))
    assert {name: each.sum for name, each in by_project.items()} == {"app": 10100, "web": 10000}
    assert (await resolved(board.summary("updated", prefix="web"))).max == records[199].updated
    pytest.importorskip("pyarrow")
    columns = (await resolved(board.columns("id", "status", prefix="web"))).read_all()
    assert columns.to_pylist()[:1] == [{"id": 1, "status": "open"}] and len(columns) == 100


async def test_patch_keeps_the_expiry_and_moves_the_entries(db):
    issues = await declare_issues(db)
    await resolved(issues.add(issue(1)))
    await resolved(issues.patch(1, points=2))
    await resolved(issues.add(issue(2), ttl=HOUR))
    assert await resolved(issues.patch(2, status=Status.CLOSED)) == issue(2, status=Status.CLOSED)
    assert await resolved(issues.ttl(1)) is None and await resolved(issues.ttl(2)) > 3_000_000
    assert await keys_of(issues.index("board"), prefix=("web", Status.CLOSED)) == [2]
    assert await keys_of(issues.index("board"), prefix=("web", Status.OPEN)) == [1]
    with pytest.raises(nokv.NotFound):
        await resolved(issues.patch(3, points=2))
    with pytest.raises(nokv.UsageError, match="pionts"):
        await resolved(issues.patch(1, pionts=2))


@pytest.mark.sample(2)
@pytest.mark.parametrize("expiring", [1, 2], ids=["the patched record", "another record"])
async def test_a_transaction_may_patch_beside_the_first_time_to_live_of_a_family(db, expiring):
    issues = await declare_issues(db)
    await resolved(issues.put(1, issue(1)))
    async with entered(db.transaction()) as txn:
        await resolved(issues.within(txn).put(expiring, issue(expiring), ttl=timedelta(hours=1)))
        await resolved(issues.within(txn).patch(1, points=8))

    assert await resolved(issues.get(1)) == issue(1, points=8)
    assert await resolved(issues.ttl(expiring)) is not None
    assert (await resolved(issues.ttl(1)) is None) == (expiring != 1)


async def test_a_patch_does_not_undo_a_time_to_live_that_was_given_meanwhile(stores):
    db = await stores.open()
    issues, others = await declare_issues(db), await declare_issues(await stores.open())
    await resolved(issues.put(1, issue(1)))
    with pytest.raises(nokv.Conflict):
        async with entered(db.transaction()) as txn:
            await resolved(issues.within(txn).patch(1, points=8))
            await resolved(issues.within(txn).put(2, issue(2), ttl=timedelta(hours=1)))
            with txn.outside():
                await resolved(others.touch(1, ttl=timedelta(hours=1)))
    assert await resolved(issues.ttl(1)) is not None


async def test_a_transaction_sees_its_writes_and_may_swap_unique_values(db):
    issues = await declare_issues(db)
    await resolved(issues.put_many({n: issue(n) for n in (1, 2, 3)}))
    async with entered(db.snapshot()) as before:
        async with entered(db.transaction()) as txn:
            inside = issues.within(txn)
            await resolved(inside.patch(1, title="Issue 2"))
            await resolved(inside.patch(2, title="Issue 1"))
            inside.delete(3)
            added = await resolved(inside.add(Issue(0, "web", "A new one", START)))
            assert await keys_of(inside.index("title")) == [added, 2, 1]
        assert await keys_of(issues.index("title")) == [added, 2, 1]
        assert await keys_of(issues.index("title").within(before)) == [1, 2, 3]


async def test_a_declare_that_is_refused_inside_a_transaction_leaves_nothing(db, stores):
    families = dict(await resolved(db.families()))
    async with entered(db.transaction()):
        with pytest.raises(nokv.UsageError, match="inside the block"):
            await declare_issues(db)
    assert dict(await resolved(db.families())) == families
    if stores.kind != "cluster":  # Other tests have used the same cluster.
        with pytest.raises(nokv.NotFound):
            await resolved(db.family("nokv:records"))

    await declare_issues(db)
    async with entered(db.transaction()):
        await declare_issues(db)  # It has nothing to write.


async def test_one_commit_writes_to_declared_families_and_to_others(db):
    issues, log = await declare_issues(db), await resolved(db.family("log", create=True))
    for number, begin in enumerate((db.transaction, db.write_batch), start=1):
        async with entered(begin()) as writes:
            issues.within(writes).put(number, issue(number))
            writes.put(b"added", b"%d" % number, family=log)
            writes.put(b"last", b"%d" % number)
        assert await resolved(log.get(b"added")) == await resolved(db.get(b"last")) == b"%d" % number
    assert await keys_of(issues.index("title")) == [1, 2]


async def test_a_handle_from_before_the_declaration_is_held_to_it(stores):
    raw = await resolved((await stores.open()).family("issues", create=True))
    record = {"id": 1, "project": "web", "title": "First", "updated": "2026-01-01T00:00:00"}
    await resolved(raw.put(encode_int(1), json.dumps(record).encode()))
    issues = await declare_issues(await stores.open())

    await resolved(raw.put(encode_int(2), json.dumps(record | {"id": 2, "title": "Second"}).encode()))
    with pytest.raises(nokv.UsageError, match="points"):
        await resolved(raw.put(encode_int(1), json.dumps(record | {"points": "many"}).encode()))
    with pytest.raises(nokv.UsageError, match="its key"):
        await resolved(raw.put(encode_int(3), json.dumps(record).encode()))
    assert await keys_of(issues.index("title")) == [1, 2]
    await resolved(raw.delete_range(end=encode_int(2)))
    assert await keys_of(issues.index("title")) == [2]
    await resolved(raw.clear())
    assert await keys_of(issues.index("title")) == []


async def test_a_failed_unique_index_leaves_the_family_as_it_was(db):
    issues = await declare_issues(db, {})
    await resolved(issues.put_many({1: issue(1), 2: issue(2, title="ISSUE 1")}))
    with pytest.raises(nokv.Duplicate, match="1 and 2"):
        await declare_issues(db)
    await resolved(issues.put(3, issue(3, title="issue 1")))
    await resolved(issues.delete_many([2, 3]))
    issues = await declare_issues(db)
    assert await keys_of(issues.index("title")) == [1]
    await resolved(issues.drop_index("title"))
    await resolved(issues.put(2, issue(2, title="ISSUE 1")))
    with pytest.raises(nokv.NotFound, match="no index 'title'"):
        issues.index("title")


async def test_an_index_of_a_dropped_family_does_not_answer_for_its_successor(stores):
    db, other = await stores.open(), await stores.open()
    board = (await declare_issues(db)).index("board")
    await resolved(other.drop_family("issues"))
    await resolved((await declare_issues(other)).put(1, issue(1)))

    for _ in range(2):  # A client first knows the old declaration, and then the new one.
        with pytest.raises(nokv.NotFound):
            await resolved(board.count())
        with pytest.raises(nokv.NotFound):
            await listed(board.scan(values=False))


@pytest.mark.parametrize("has_reloaded", [False, True])
async def test_an_add_to_a_dropped_family_takes_no_numbers_from_its_successor(stores, has_reloaded):
    db, other = await stores.open(), await stores.open()
    await resolved(db.declare("notes", key=int, value=str))  # The first declaration of all would renew the fences.
    dropped = await declare_issues(db)
    await resolved(other.drop_family("issues"))
    issues = await declare_issues(other)
    if has_reloaded:
        await resolved((await declare_issues(db)).put(-1, issue(-1)))
    for number in (0, 5000):
        with pytest.raises(nokv.NotFound):
            await resolved(dropped.add(issue(number)))
    assert await resolved(issues.add(issue(0))) == 1


async def test_a_dropped_family_takes_its_declaration_with_it(db):
    issues = await declare_issues(db)
    await resolved(issues.add(issue(1)))
    await resolved(db.drop_family("issues"))
    with pytest.raises(nokv.NotFound):
        await resolved(issues.add(issue(2)))
    family = await resolved(db.family("issues", create=True))
    await resolved(family.put(b"any", b"thing"))
    await resolved(family.delete(b"any"))
    assert await keys_of((await declare_issues(db)).index("board")) == []


@dataclass
class Old:
    name: str
    cents: int


@dataclass
class New:
    name: str
    cents: int
    tags: list[str] = field(default_factory=list)


@dataclass
class Second:
    name: str
    euros: float


@pytest.mark.sample(2)
@pytest.mark.parametrize("is_declared", [False, True])
async def test_an_old_class_keeps_the_fields_that_it_lacks(stores, is_declared):
    async def view_of(db, kind):
        if is_declared:
            return await resolved(db.declare("items", key="name", value=kind))
        return (await resolved(db.family("items", create=True))).typed(key=str, value=kind)

    db = await stores.open()
    old, new = await view_of(db, Old), await view_of(await stores.open(), New)
    await resolved(new.put("a", New("a", 1, ["kept"])))
    await resolved(old.put("a", replace(await resolved(old.get("a")), cents=2)))
    await resolved(old.patch("a", cents=3))
    await resolved(old.put_many({"a": Old("a", 4)}))
    _, version = await resolved(old.get_versioned("a"))
    await resolved(old.put("a", Old("a", 5), expect=version))
    for begin in (db.transaction, db.write_batch):
        async with entered(begin()) as writes:
            old.within(writes).put("a", Old("a", 6))
    batch = nokv.WriteBatch()
    old.within(batch).put("a", Old("a", 7))
    await resolved(db.write(batch))
    assert await resolved(new.get("a")) == New("a", 7, ["kept"])


async def test_an_upgrade_converts_each_record_once_and_ends_the_old_version(stores):
    old = await resolved((await stores.open()).declare("items", key="name", value=Old, indexes={"name": "name"}))
    await resolved(old.put_many({"a": Old("a", 150), "b": Old("b", 250)}, ttl=HOUR))
    db, calls = await stores.open(), []

    def in_euros(fields):
        calls.append(fields["name"])
        return {"name": fields["name"], "euros": fields["cents"] / 100}

    with pytest.raises(nokv.SchemaMismatch, match=r"cents(.|\n)*euros"):
        await resolved(db.declare("items", key="name", value=Second))
    for _ in range(2):
        options = {"indexes": {"price": "euros"}, "version": 2, "upgrade": {2: in_euros}}
        items = await resolved(db.declare("items", key="name", value=Second, **options))
    assert sorted(calls) == ["a", "b"] and await resolved(items.ttl("a")) > 3_000_000
    assert await listed(items.index("price").scan(2.0, keys=False)) == [Second("b", 2.5)]
    with pytest.raises(nokv.SchemaMismatch, match="version 2"):
        await resolved(old.get("a"))
    with pytest.raises(nokv.SchemaMismatch, match="version 2"):
        await resolved(old.put("c", Old("c", 1)))
    with pytest.raises(nokv.SchemaMismatch, match="version 2"):
        await resolved(old.delete("a"))


@pytest.mark.parametrize(
    ("key", "stored_key", "field", "fits"),
    [
        (int, -5, b"-5", True),
        (int, 5, b'"5"', True),
        (int, 5, b"6", False),
        (int, 5 + 2**32, b"5", False),
        (str, "é", '"é"'.encode(), True),
        (str, "a\nb", b'"a\\nb"', True),
        (str, "a\\nb", b'"a\\nb"', False),
        (str, "ab", b'"ac"', False),
    ],
)
def test_a_key_is_compared_with_the_value_of_its_field(tmp_path, key, stored_key, field, fits):
    @dataclass
    class Row:
        id: key

    with nokv.open(tmp_path) as db:
        view = db.declare("rows", key="id", value=Row)
        pair = view.key_bytes(stored_key), b'{"id":%b}' % field
        if fits:
            view.raw.put(*pair)
        else:
            with pytest.raises(nokv.UsageError, match="own fields"):
                view.raw.put(*pair)
        assert list(view) == [stored_key] * fits


async def test_the_view_of_a_batch_or_a_transaction_takes_a_family(db):
    view, other = db.typed(key=str, value=Old), await resolved(db.family("other", create=True))
    for cents, begin in enumerate((db.write_batch, db.transaction)):
        async with entered(begin()) as writes:
            view.within(writes).put("a", Old("a", cents), family=other)
            view.within(writes).put_many({"b": Old("b", cents)}, family="other")
            view.within(writes).family("other").put("b", Old("b", cents))
        assert await listed(other.typed(key=str, value=Old).scan(keys=False)) == [Old("a", cents), Old("b", cents)]
    with pytest.raises(TypeError, match="'family'"):
        await resolved(view.put("a", Old("a", 1), family=other))


async def test_an_int_view_does_not_misread_a_declared_family(db):
    await resolved((await resolved(db.declare("prices", key=str, value=float))).put("tea", 12345.67))
    with pytest.raises(nokv.SchemaMismatch, match="only as JSON"):
        await resolved((await resolved(db.family("prices"))).typed(key=str, value=int).get("tea"))


async def test_every_handle_states_whether_its_stores_can_summarize(db, stores):
    family = await resolved(db.family("other", create=True))
    async with entered(db.snapshot()) as snapshot, entered(db.write_batch()) as batch, entered(db.transaction()) as txn:
        for handle in (db, family, snapshot, await resolved(snapshot.family("other"))):
            assert handle._can_summarize == (stores.kind == "cluster")
        for handle in (batch, txn, txn.family(family)):
            assert not handle._can_summarize


@dataclass
class Account:
    id: int
    token: str | None
    team: str | None = None


async def test_a_missing_unique_value_finds_no_record(db):
    indexes = {"token": nokv.Index("token", unique=True), "both": nokv.Index("token", "team", unique=True)}
    accounts = await resolved(db.declare("accounts", key="id", value=Account, indexes=indexes | {"team": "team"}))
    await resolved(accounts.put_many({1: Account(1, None), 2: Account(2, None, "web")}))
    assert await resolved(accounts.index("token").find(None)) is None
    assert await resolved(accounts.index("both").find(None, None)) is None
    assert await resolved(accounts.index("both").find(None, "web")) == (2, Account(2, None, "web"))
    assert await resolved(accounts.index("team").find(None)) == (1, Account(1, None))
    assert await keys_of(accounts.index("token"), prefix=(None,)) == [1, 2]
