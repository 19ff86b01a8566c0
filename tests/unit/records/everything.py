"""A record with a field of every type, and seeded samples of it with awkward values."""

import random
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from typing import Any
from uuid import UUID

from tests.unit.records.issues import Status

TEXTS = [
    *(
        "",
        " ",
        "plain",
        'a "quote"',
        "back\\slash",
        "a,b;c\td",
        "two\nlines",
        "\r\n",
        "\0",
        "é🙂",
        "007",
        "null",
        "[1]",
    ),
    *("=1+1", "-x", "@a", "x;=1", "b64:", "b64:AA==", "text:", "text:=", "1.23457E+11", "\ufeffmark", "-5", "\x1b[0m"),
]


@dataclass
class Address:
    city: str
    since: date | None = None


@dataclass
class Everything:
    id: int
    text: str
    at: datetime
    note: str | None = None
    number: int | None = None
    real: float = 0.0
    flag: bool | None = None
    data: bytes | None = None
    day: date | None = None
    zoned: datetime | None = None
    token: UUID | None = None
    price: Decimal | None = None
    status: Status = Status.OPEN
    labels: list[str] = field(default_factory=list)
    home: Address | None = None
    visits: dict[str, datetime] = field(default_factory=dict)
    extra: Any = None
    took: timedelta | None = None
    alarm: time | None = None


def samples(count):
    rng = random.Random(count)

    def moment():
        usual = datetime(2024, 2, 28) + timedelta(hours=rng.randrange(100), microseconds=rng.choice([0, 1500, 999999]))
        return rng.choice([usual, usual, datetime(2, 1, 1) + timedelta(days=rng.randrange(3_650_000))])

    def maybe(value):
        return rng.choice([value, value, None])

    return [
        Everything(
            id=number - 3,
            text=TEXTS[number % len(TEXTS)],
            at=moment(),
            note=maybe(rng.choice(TEXTS)),
            number=maybe(rng.choice([0, -1, 450, (1 << 63) - 1, -(1 << 63)])),
            real=rng.choice([0.0, -2.5, 1e20, 1e-7, 1.234, rng.random()]),
            flag=maybe(rng.random() < 0.5),
            data=maybe(rng.randbytes(rng.randrange(5))),
            day=maybe(moment().date()),
            zoned=maybe(moment().replace(tzinfo=rng.choice([UTC, timezone(timedelta(hours=-5, minutes=-30))]))),
            token=maybe(UUID(int=rng.getrandbits(128))),
            price=maybe(Decimal(rng.choice(["0", "19.90", "-0.001", "100", "12345678901234567890.123456789012"]))),
            status=rng.choice(list(Status)),
            labels=rng.sample(TEXTS, rng.randrange(3)),
            home=maybe(Address(rng.choice(TEXTS), maybe(moment().date()))),
            visits={text: moment() for text in rng.sample(TEXTS, rng.randrange(3))},
            extra=rng.choice([None, 5, "", "5", "text", {"a": [1, None]}, [], True]),
            took=maybe(rng.choice([timedelta(0), timedelta(seconds=-1.5), moment() - moment()])),
            alarm=maybe(moment().time().replace(tzinfo=rng.choice([None, UTC]))),
        )
        for number in range(count)
    ]
