"""`check_indexes` finds each way in which an index can disagree with its records."""

from datetime import timedelta

import nokv
from nokv._ext.typed.rows import encode_int
from nokv.api.hidden import RECORDS_FAMILY, index_prefix
from nokv.api.schema import checking
from nokv.api.schema.checking import check_indexes
from nokv.api.schema.procedures import read_declaration, rebuild_index
from tests.unit.records.issues import declare_issues, issue, resolved, write_as_is

HOUR = timedelta(hours=1)


async def faults_of(db):
    return {(fault.kind, fault.index, fault.key) for fault in await check_indexes(db, "issues")}


async def test_each_kind_of_fault_is_found_and_its_remedy_repairs_it(db):
    assert await check_indexes(db, "issues") == []
    issues = await declare_issues(db)
    await resolved(issues.put_many({n: issue(n, labels=["a", "a"][:n]) for n in range(1, 8)}))
    await resolved(issues.put(8, issue(8, assignee=3), ttl=HOUR))
    assert await check_indexes(db, "issues") == await check_indexes(db, "undeclared") == []

    await write_as_is(db, {1: None, 2: {"assignee": 5}, 3: {"points": "many"}, 5: {"title": "ISSUE 4"}})
    await write_as_is(db, {6: {}}, ttl=HOUR)
    indexes = ["board", "label", "assignee", "title"]
    assert await faults_of(db) == {
        *(("dangling", name, encode_int(1)) for name in indexes),
        ("dangling", "assignee", encode_int(2)),
        ("missing", "assignee", encode_int(2)),
        ("misfit", None, encode_int(3)),
        ("duplicate", "title", encode_int(5)),
        ("dangling", "title", encode_int(5)),
        *(("expiry", name, encode_int(6)) for name in indexes),
    }

    await resolved(issues.delete(3))
    await resolved(issues.delete(5))
    for name in indexes:
        await rebuild_index(db, "issues", name)
    assert await check_indexes(db, "issues") == []


async def test_the_report_is_bounded_and_has_every_index(memory_path, monkeypatch):
    monkeypatch.setattr(checking, "FAULTS_MAX", 3)
    monkeypatch.setattr(checking, "SUMS", 8)
    with nokv.open(memory_path / "db") as db:
        issues = await declare_issues(db)
        issues.put_many({n: issue(n) for n in range(1, 50)})
        declaration, hidden = await read_declaration(db, "issues"), db.family(RECORDS_FAMILY)
        hidden.delete_range(prefix=index_prefix("issues", declaration.index_named("board").number))
        hidden.put(index_prefix("issues", declaration.index_named("title").number) + b"\xfe", b"")
        faults = await check_indexes(db, "issues")
    assert [(fault.kind, fault.index) for fault in faults] == [("missing", "board")] * 3 + [("dangling", "title")]
    assert str(faults[-1]) == "the index 'title' of 'issues' has a malformed entry (nokv index rebuild issues title)"
