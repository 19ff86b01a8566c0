"""A view that is not declared refuses bytes that another kind of view has written, and nothing else."""

import json

import pytest

import nokv
from nokv._ext.typed.rows import decode_int, encode_int
from tests.e2e.helpers.commands import ok
from tests.unit.records.issues import entered, listed, resolved

PRICE = 12345.67  # Its text has eight bytes.
LIKE_A_PRICE = decode_int(b"12345.67")


async def family_of(stores, name="prices"):
    return await resolved((await stores.open()).family(name, create=True))


async def test_an_int_view_refuses_eight_bytes_of_json(stores):
    await resolved((await family_of(stores)).typed(key=str, value=float).put("car", PRICE))
    db = await stores.open()
    numbers = (await resolved(db.family("prices"))).typed(key=str, value=int)
    assert await resolved(numbers.get("missing")) is None
    async with entered(db.snapshot()) as snapshot, entered(db.transaction()) as txn:
        for view in (numbers.within(snapshot), numbers.within(txn), txn.family("prices").typed(key=str, value=int)):
            with pytest.raises(nokv.SchemaMismatch, match="only as JSON"):
                await resolved(view.get("car"))
    calls = [numbers.get_versioned, numbers.pop, numbers.setdefault, numbers.increment]
    for call in [*calls, lambda key: numbers.get_many([key]), lambda key: listed(numbers.scan(key))]:
        with pytest.raises(nokv.SchemaMismatch, match="only as JSON"):
            await resolved(call("car"))
    assert await resolved(numbers.raw.get(b"car")) == b"12345.67"


async def test_a_str_view_refuses_tuples_but_reads_texts_beside_them(stores):
    family = await family_of(stores)
    await resolved(family.typed(key=(str, str), value=str).put(("a", "b"), "pair"))
    await resolved(family.put(b"config\0", b"plain"))
    texts = (await family_of(stores)).typed(key=str, value=str)
    assert await listed(texts.scan(prefix="config")) == [("config\0", "plain")]
    with pytest.raises(nokv.SchemaMismatch, match="only as tuples"):
        await listed(texts.scan())


async def test_no_int_becomes_unreadable(stores):
    mixed, earlier, raw = [await family_of(stores, name) for name in ("mixed", "earlier", "raw")]
    await resolved(earlier.put(b"n", encode_int(LIKE_A_PRICE)))
    for family in (mixed, earlier, raw):
        await resolved(family.typed(key=str, value=json).put("car", PRICE))
    async with entered((await stores.open()).transaction()) as txn:
        txn.typed(key=str, value=int).put("n", LIKE_A_PRICE, family="mixed")
    await resolved(raw.put_many({b"small": encode_int(7), b"large": encode_int(-(1 << 63))}))

    for name in ("mixed", "earlier"):
        assert await resolved((await family_of(stores, name)).typed(key=str, value=int).get("n")) == LIKE_A_PRICE
    assert await resolved(raw.typed(key=str, value=int).get_many(["small", "large"])) == [7, -(1 << 63)]


async def test_a_drop_removes_the_notes(db):
    await resolved((await resolved(db.family("prices", create=True))).typed(key=str, value=json).put("car", PRICE))
    await resolved(db.drop_family("prices"))
    family = await resolved(db.family("prices", create=True))
    await resolved(family.put(b"n", encode_int(LIKE_A_PRICE)))
    assert await resolved(family.typed(key=str, value=int).get("n")) == LIKE_A_PRICE


@pytest.mark.parametrize(
    ("header", "options", "key"),
    [
        ("key,value", [], int),
        ("day,shop", ["--key-column", "day"], int),
        ("day,shop", ["--key-column", "day", "--key-column", "shop"], str),
    ],
)
def test_an_import_notes_its_encodings(tmp_path, header, options, key):
    (tmp_path / "sales.csv").write_text(f"{header}\n20260301,north\n")
    ok("import", str(tmp_path / "sales.csv"), *options, "--db", str(tmp_path / "db"))
    with nokv.open(tmp_path / "db") as db, pytest.raises(nokv.SchemaMismatch, match="only as"):
        list(db.typed(key=key, value=bytes))
    nokv.destroy(tmp_path / "db")
    assert not (tmp_path / "db").exists()
