"""Declared families work with the classes, the options and the handles that programs have."""

import enum
import pickle
import threading
from dataclasses import dataclass, field, replace
from datetime import UTC, date, datetime
from decimal import Decimal
from http import HTTPStatus
from typing import Annotated, NamedTuple, NotRequired, TypedDict

import msgspec
import pydantic
import pytest

import nokv
from nokv._ext.typed.rows import encode_int
from nokv.api.schema import procedures
from tests.unit.records.issues import INDEXES, START, Issue, issue


class Account(pydantic.BaseModel, frozen=True):
    id: int | None = None
    email: pydantic.constr(to_lower=True) = pydantic.Field(alias="eMail")
    credit: int = pydantic.Field(0, ge=0)


class Size(enum.StrEnum):
    SMALL = "small"
    LARGE = "large"


@dataclass
class Box:
    id: int
    size: Size = Size.SMALL
    side: float = 1.0
    volume: float = field(init=False)

    def __post_init__(self):
        self.volume = self.side**3


class Row(TypedDict):
    name: str
    rank: NotRequired[int]


class Edge(NamedTuple):
    source: int
    target: int


@pytest.fixture
def db(memory_path):
    with nokv.open(memory_path) as opened:
        yield opened


def test_patch_runs_the_validators_of_a_model(db):
    accounts = db.declare("accounts", key="id", value=Account, indexes={"email": "email"})
    number = accounts.add(Account(eMail="ada@example.com"))
    assert accounts.patch(number, email="GRACE@example.com") == Account(id=number, eMail="grace@example.com")
    with pytest.raises(nokv.UsageError, match="credit"):
        accounts.patch(number, credit=-1)
    with pytest.raises(nokv.UsageError, match="its key"):
        accounts.patch(number, id=number + 1)
    assert accounts.index("email").find("grace@example.com") == (number, accounts[number])


def test_patch_holds_only_the_new_values_to_the_rules_of_a_strict_model(db):
    class Job(pydantic.BaseModel, strict=True, use_enum_values=True):
        id: int
        statuses: list[HTTPStatus]
        attempts: int = 0

    jobs = db.declare("jobs", key="id", value=Job)
    jobs.put(1, Job(id=1, statuses=[HTTPStatus.OK]))
    assert jobs.patch(1, attempts=2) == Job(id=1, statuses=[HTTPStatus.OK], attempts=2)
    with pytest.raises(nokv.UsageError, match="valid integer"):
        jobs.patch(1, attempts="3")


def test_patch_converts_no_field_that_a_strict_model_would_leave_alone(db):
    class Parcel(pydantic.BaseModel, strict=True, use_enum_values=True):
        id: int
        status: HTTPStatus
        code: Annotated[int | str, pydantic.Field(union_mode="left_to_right")]
        attempts: int = 0

    parcels = db.declare("parcels", key="id", value=Parcel)
    parcels.put(1, Parcel(id=1, status=HTTPStatus.OK, code="007"))
    assert parcels.patch(1, attempts=2).code == "007"
    assert parcels.patch(1, code="008").code == "008"
    with pytest.raises(nokv.UsageError, match="1 validation error for Parcel\nattempts"):
        parcels.patch(1, attempts="3")


def test_patch_returns_the_record_as_it_is_stored(db):
    boxes = db.declare("boxes", key="id", value=Box, indexes={"volume": "volume"})
    box = boxes.patch(boxes.add(Box(0)), size="large", side=2)
    assert box.size is Size.LARGE and type(box.side) is float
    assert list(boxes.index("volume").scan(8, keys=False)) == [box]


def test_a_missing_field_of_a_typed_dict_sorts_first(db):
    rows = db.declare("rows", key="name", value=Row, indexes={"rank": nokv.Index("rank", unique=True)})
    rows.put_many({"a": {"name": "a", "rank": -5}, "b": {"name": "b"}, "c": {"name": "c"}})
    assert list(rows.index("rank")) == ["b", "c", "a"]
    assert rows.index("rank").count(prefix=(None,)) == 2


def test_the_parts_of_a_key_can_be_indexed(db):
    edges = db.declare("edges", key=Edge, value=bytes, indexes={"back": "target"})
    edges.put_many({Edge(1, 2): b"", Edge(3, 2): b"", Edge(2, 1): b""})
    assert list(edges.index("back").scan(prefix=2, values=False)) == [Edge(1, 2), Edge(3, 2)]
    assert {target: each.count for target, each in edges.index("back").summary(by="target").items()} == {1: 1, 2: 2}


def test_an_index_does_not_compare_datetimes_with_and_without_a_zone(db):
    issues = db.declare("issues", key="id", value=Issue, indexes={"updated": "updated"})
    issues.add(issue(1))
    with pytest.raises(nokv.UsageError, match="time zone"):
        issues.index("updated").count(datetime(2025, 1, 1, tzinfo=UTC))


def test_a_read_only_handle_declares_what_exists_and_can_be_pickled(db):
    db.declare("issues", key="id", value=Issue, indexes=INDEXES).add(issue(1))
    with nokv.open(db.path, read_only=True) as reader:
        issues = reader.declare("issues", key="id", value=Issue, indexes={"board": INDEXES["board"]})
        board = pickle.loads(pickle.dumps(issues.index("board")))  # noqa: S301
        assert list(board.scan()) == [(1, issue(1))] and len(board) == 1
        with pytest.raises(nokv.ReadOnly):
            reader.declare("issues", key="id", value=Issue, indexes={"points": "points"})


def test_declaring_again_writes_nothing(db):
    db.declare("issues", key="id", value=Issue, indexes=INDEXES)
    sequence = db.sequence
    db.declare("issues", key="id", value=Issue, indexes=INDEXES)
    db.declare("issues", key="id", value=Issue)
    assert db.sequence == sequence


def test_threads_never_get_the_same_number(db):
    issues = db.declare("issues", key="id", value=Issue, indexes={"project": "project"})
    numbers = []

    def add_some():
        numbers.extend([issues.add(Issue(0, "web", "same", START)) for _ in range(300)])

    threads = [threading.Thread(target=add_some) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert sorted(numbers) == list(issues.index("project")) and len(numbers) == 1200


@dataclass
class Page:
    id: int
    title: str = ""
    hits: int = field(default=0, init=False)
    link: str = field(init=False)

    def __post_init__(self):
        self.link = f"/{self.id}/{self.title}"


def test_patch_keeps_the_fields_that_the_constructor_does_not_take(db):
    pages = db.declare("pages", key="id", value=Page)
    page = Page(1, "old")
    page.hits = 5
    pages.add(page)
    page = pages.patch(1, title="new")
    assert (page.hits, page.link) == (5, "/1/new")
    assert pages.patch(1, hits=6).hits == 6


def test_patch_works_with_the_methods_that_a_dataclass_defines_itself(db):
    @dataclass
    class Counted:
        title: str
        edits: int = 0

        def __replace__(self, **changes):
            return replace(self, edits=self.edits + 1, **changes)

    @dataclass
    class Brief:
        id: int
        title: str

        def __init__(self, title):
            self.id, self.title = 0, title

    counted = db.declare("counted", key=int, value=Counted)
    assert counted.patch(counted.add(Counted("old")), title="new") == Counted("new", 1)
    briefs = db.declare("briefs", key="id", value=Brief)
    assert vars(briefs.patch(briefs.add(Brief("old")), title="new")) == {"id": 1, "title": "new"}


def test_an_index_refuses_the_operator_in(db):
    issues = db.declare("issues", key="id", value=Issue, indexes={"project": "project"})
    issues.add(issue(1))
    with pytest.raises(nokv.UsageError, match="find"):
        assert issue(1).project in issues.index("project")


def test_patch_does_not_decode_a_field_of_a_model_again(db):
    class Upload(pydantic.BaseModel):
        content: pydantic.Base64Bytes
        sizes: pydantic.Json[list[int]]
        name: str = ""

    uploads = db.declare("uploads", key=int, value=Upload)
    uploads[1] = Upload(content=b"YUdWc2JHOD0=", sizes="[1]")
    assert dict(uploads.patch(1, name="a")) == {"content": b"aGVsbG8=", "sizes": [1], "name": "a"}
    assert list(uploads.scan(fields="content")) == [(1, b"aGVsbG8=")]


def test_a_field_that_follows_from_a_new_number_is_stored_and_indexed(db):
    pages = db.declare("pages", key="id", value=Page, indexes={"link": nokv.Index("link", unique=True)})
    assert [pages.add(Page(0, "a")), pages.add(Page(0, "a"))] == [1, 2]
    assert pages.index("link").find("/2/a") == (2, Page(2, "a"))


class Ticket(pydantic.BaseModel):
    id: int | None = pydantic.Field(None, ge=1000)


class Voucher(msgspec.Struct):
    id: Annotated[int, msgspec.Meta(ge=1000)] | None = None


class Coupon(msgspec.Struct):
    id: Annotated[int, msgspec.Meta(ge=1000)] = 0


@pytest.mark.parametrize("kind", [Ticket, Voucher, Coupon])
def test_add_stores_no_number_that_the_class_could_not_read(db, kind):
    records = db.declare("records", key="id", value=kind)
    with pytest.raises(nokv.UsageError, match="1000"):
        records.add(kind())
    records.add(kind(id=1000))
    number = records.add(kind())
    assert dict(records) == {1000: kind(id=1000), number: kind(id=number)}


@pytest.mark.parametrize("default", [0, None])
def test_a_key_that_must_be_positive_gets_a_number(db, default):
    class Visit(pydantic.BaseModel):
        id: pydantic.PositiveInt = default

    visits = db.declare("visits", key="id", value=Visit)
    assert [visits.add(Visit()), visits.add(Visit())] == [1, 2]
    assert visits[2] == Visit(id=2)


def test_add_says_that_it_makes_up_only_numbers(db):
    @dataclass
    class Photo:
        name: str | None = None

    photos = db.declare("photos", key="name", value=Photo)
    with pytest.raises(nokv.UsageError, match="the key 'name' is None"):
        photos.add(Photo())
    assert photos.add(Photo("")) == ""


def test_a_record_that_only_the_class_refuses_can_be_corrected_as_the_hint_says(db):
    accounts = db.declare("accounts", key="id", value=Account)
    accounts.raw.put(encode_int(1), b'{"id": 1, "eMail": "ada@example.com", "credit": -1}')
    with pytest.raises(nokv.SchemaMismatch, match="credit") as raised:
        accounts.get(1)
    assert "default" not in raised.value.hint and "put" in raised.value.hint
    accounts.put(1, Account(id=1, eMail="ada@example.com"))
    assert accounts[1].credit == 0


def test_a_refused_patch_says_what_to_do(db):
    issues = db.declare("issues", key="id", value=Issue)
    issues.add(issue(1))
    for option, instead in [("sync", "sync=True"), ("ttl", "touch"), ("pionts", "points")]:
        with pytest.raises(nokv.UsageError, match=f"no field '{option}'") as raised:
            issues.patch(1, **{option: 1})
        assert instead in raised.value.hint
    with pytest.raises(nokv.UsageError, match=r"^Issue\(id=1, .*\.\.\. cannot be stored"):
        issues.patch(1, points="many")


def test_a_key_within_a_generic_record_gets_a_number(db):
    @dataclass
    class Draft[T]:
        page: T

    drafts = db.declare("drafts", key="page.id", value=Draft[Page])
    assert [drafts.add(Draft(Page(0))), drafts.add(Draft(Page(0)))] == [1, 2]
    assert drafts[2] == Draft(Page(2))


def test_an_upgrade_refuses_a_field_that_the_new_class_would_ignore(db):
    @dataclass
    class Cube:
        id: int
        edge: float = 1.0

    db.declare("boxes", key="id", value=Box).add(Box(0, side=2.0))
    with pytest.raises(nokv.SchemaMismatch, match="no field 'egde'"):
        db.declare("boxes", key="id", value=Cube, version=2, upgrade={2: lambda old: old | {"egde": old["side"]}})
    cubes = db.declare("boxes", key="id", value=Cube, version=2, upgrade={2: lambda old: old | {"edge": old["side"]}})
    assert cubes[1] == Cube(1, 2.0)


@pytest.mark.parametrize(
    ("name", "stored", "given"),
    [
        ("grams", '"12"', 12),
        ("grams", "12.0", 12),
        ("span", '"1.5"', 1.5),
        ("alive", '"false"', False),
        ("price", "12345678901234567.10", "12345678901234567.10"),
        ("price", '""', None),
        ("seen", '""', None),
        ("size", '""', None),
        ("note", '""', ""),
        ("eggs", '{"2026": [1, "2"]}', {"2026": [1, 2]}),
        ("box", '{"id": "3", "side": "2"}', {"id": 3, "side": 2.0}),
    ],
)
def test_an_upgrade_gets_an_imported_field_as_the_class_would_write_it(db, name, stored, given):
    @dataclass
    class Nest:
        id: int
        side: float

    @dataclass
    class Bird:
        grams: int = 0
        span: float = 0.0
        alive: bool = True
        price: Decimal | None = None
        seen: date | None = None
        size: Size | None = None
        note: str | None = None
        eggs: dict[str, list[int]] = field(default_factory=dict)
        box: Nest | None = None

    def checked(old):
        assert repr(old[name]) == repr(given)
        return old

    birds = db.declare("birds", key=str, value=Bird)
    birds.raw[b"a"] = f'{{"{name}": {stored}}}'.encode()
    before = birds["a"]
    assert db.declare("birds", key=str, value=Bird, version=2, upgrade={2: checked})["a"] == before


def test_a_model_may_rename_the_fields_of_a_dataclass_in_it(db):
    class Parcel(pydantic.BaseModel, alias_generator=str.upper):
        page: Page

    parcels = db.declare("parcels", key=int, value=Parcel)
    parcels[1] = Parcel(PAGE=Page(1, "a"))
    assert parcels[1].page == Page(1, "a")


def test_no_record_is_upgraded_that_an_undeclared_view_has_converted_already(db, monkeypatch):
    @dataclass
    class Cube:
        edge: float

    monkeypatch.setattr(procedures, "STEP_ROWS_MAX", procedures.FETCHED_ROWS)
    family = db.family("boxes", create=True)
    family.typed(key=int, value=Box).put_many({number: Box(number) for number in range(100)})
    cubes = family.typed(key=int, value=Cube)
    cubes[100] = Cube(5.0)
    with pytest.raises(nokv.SchemaMismatch, match="which version"):
        db.declare("boxes", key=int, value=Cube, version=2, upgrade={2: lambda old: {"edge": old.get("side", 1.0)}})
    assert cubes[100] == Cube(5.0)
