"""A declared family with some of everything, and the check that a copy of its database has kept all that."""

import json
from dataclasses import dataclass, field

import pytest

import nokv
from nokv._ext.typed.rows import encode_int
from nokv.api.schema.checking import check_indexes
from nokv.api.schema.driving import finish
from nokv.api.schema.procedures import read_declaration

INDEXES = {"city": "city", "tag": "tags", "name": nokv.Index("name", unique=True)}
CENTURY_MS = 100 * 365 * 86_400_000
PEOPLE = 30


@dataclass
class Person:
    id: int
    name: str
    city: str | None = None
    tags: list[str] = field(default_factory=list)


def person(number):
    return Person(number, f"person {number}", ("Oslo", "Rome", None)[number % 3], ["a", "b"][: number % 3])


def declare_people(db, family="people"):
    return db.declare(family, key="id", value=Person, indexes=INDEXES)


def fill(db, family="people"):
    """Add the people from 1 to PEOPLE, of whom the first expires and the last is deleted again."""
    people = declare_people(db, family)
    for number in range(1, PEOPLE + 1):
        people.add(person(number))
    people.put(1, person(1), ttl_ms=CENTURY_MS)
    people.delete(PEOPLE)
    return people


def assert_sound(db, family="people"):
    """Assert that the family has all its indexes, and that they agree with its records. Nothing is written."""
    declaration = finish(read_declaration(db, family))
    assert [(index.definition.name, index.state) for index in declaration.indexes] == [
        (name, "ready") for name in INDEXES
    ]
    assert finish(check_indexes(db, family)) == []


def assert_carried(db, family="people"):
    """Assert that `db` has what `fill` has made, and holds a writer without the class to it. The records stay."""
    assert_sound(db, family)
    raw = db.family(family)
    assert raw.ttl(encode_int(1)) is not None

    # These writes come before `declare`, which might repair something.
    raw.put(encode_int(0), json.dumps({"id": 0, "name": "raw", "city": "Bern"}).encode())
    with pytest.raises(nokv.Duplicate):
        raw.put(encode_int(-1), json.dumps({"id": -1, "name": "person 2"}).encode())
    people = declare_people(db, family)
    assert list(people.index("city").scan(prefix="Bern", values=False)) == [0]
    assert list(people.index("city").scan(prefix="Oslo")) == [(n, person(n)) for n in range(3, PEOPLE, 3)]
    number = people.add(Person(0, "new"))
    assert number > PEOPLE
    people.delete(0)
    people.delete(number)
    assert_sound(db, family)
