"""A typed view refuses only the records that would lose data which their types declare."""

import dataclasses
import threading
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from datetime import datetime
from typing import Annotated, Any, Generic, NamedTuple, NewType, TypeAliasType, TypeVar

import msgspec
import numpy
import pydantic
import pytest
from typing_extensions import TypedDict

import nokv

T = TypeVar("T")
AT = datetime(2026, 1, 5, 9, 0, 0, 7)
Rounded = Annotated[float, pydantic.PlainSerializer(lambda number: round(number, 1))]
Vector = Annotated[
    numpy.ndarray,
    pydantic.PlainValidator(lambda items: numpy.array(items)),
    pydantic.PlainSerializer(lambda array: array.tolist()),
]


@pytest.fixture(scope="module")
def stored(tmp_path_factory):
    def write_and_read(kind, value):
        view = db.typed(key=int, value=kind)
        view[1] = value
        return view[1]

    with nokv.open(tmp_path_factory.mktemp("db")) as db:
        yield write_and_read


class Row(NamedTuple):
    tags: Sequence[str]


class Tagged(TypedDict):
    tags: Sequence[str]


@dataclasses.dataclass
class Box(Generic[T]):  # noqa: UP046 (users still write this form)
    content: T


@pytest.mark.parametrize("define", [dataclasses.make_dataclass, msgspec.defstruct])
@pytest.mark.parametrize(
    ("annotation", "given", "found"),
    [
        (Sequence[str], (), []),
        (list[str], ("a", "b"), ["a", "b"]),
        (tuple[int, ...] | None, [1], (1,)),
        (Collection[int], {1}, [1]),
        (NewType("Ids", list[int]), (1,), [1]),
        (Mapping[str, Sequence[int]], defaultdict(tuple, a=(1,)), {"a": [1]}),
        (Row, Row(("a",)), Row(["a"])),
        (Tagged, {"tags": ("a",)}, {"tags": ["a"]}),
        (Box[Sequence[int]], Box((1,)), Box([1])),
    ],
)
def test_a_collection_comes_back_as_its_annotation_says(stored, define, annotation, given, found):
    kind = define("Record", [("field", annotation)])
    assert stored(kind, kind(given)) == kind(found)


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (Sequence[Any], (b"a",)),
        (Sequence[Any], ((1,),)),
        (Sequence[int], ("1",)),
        (frozenset[str], ["a", "a"]),
        (Box, Box({1})),
    ],
)
def test_its_items_must_still_come_back(stored, kind, value):
    with pytest.raises(nokv.UsageError, match="would come back"):
        stored(kind, value)


class Measurement(pydantic.BaseModel, Generic[T], extra="allow"):  # noqa: UP046 (users still write this form)
    at: datetime = AT
    vector: Vector | None = None
    levels: dict[str, list[TypeAliasType("Level", Rounded)]] = {}
    tags: Sequence[T] = ()
    scratch: int = pydantic.Field(0, exclude=True)
    secret: pydantic.SecretStr | None = None
    _lock = pydantic.PrivateAttr(default_factory=threading.Lock)

    @pydantic.field_serializer("at")
    def _whole_seconds(self, at):
        return at.isoformat(timespec="seconds")


class Name(pydantic.BaseModel):
    text: str

    @pydantic.model_serializer
    def _lower(self):
        return {"text": self.text.lower()}


@pytest.mark.filterwarnings("ignore:`json_encoders` is deprecated")
def test_the_serializers_of_a_model_decide_what_is_kept(stored):
    class Report(pydantic.BaseModel, json_encoders={float: round}):
        name: Name
        total: float
        parts: list[Measurement]

    part = Measurement[str](vector=[0.5, 2], levels={"a": [0.26]}, tags=("a",), scratch=1)
    found = stored(Report, Report(name=Name(text="Ada"), total=1.2, parts=[part]))
    assert (found.name.text, found.total) == ("ada", 1)
    assert found.parts[0].model_dump_json() == part.model_dump_json()


@pytest.mark.parametrize("fields", [{"secret": "a"}, {"tags": [AT]}, {"extra": AT}])
def test_the_other_fields_of_such_a_model_are_still_checked(stored, fields):
    with pytest.raises(nokv.UsageError, match=f"{next(iter(fields))}.* would come back"):
        stored(Measurement, Measurement(**fields))
