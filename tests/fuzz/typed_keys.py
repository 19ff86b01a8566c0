"""The fuzz target for the keys of typed views, which a model in Python decodes too."""

from datetime import UTC, date, datetime
from uuid import UUID

from nokv._ext.typed.parts import Parts, leading_parts
from tests.fuzz.target import Target
from tests.model import key_parts as model

KEYS = [
    ("a\0\1é", b"\1\xff", True, -1.5),
    (0, -256, 2**63, -(2**200)),
    (date.max, datetime.min, datetime(2026, 1, 1, tzinfo=UTC), UUID(int=7)),
]


def typed_keys():
    corpus = [Parts([type(part) for part in key]).encode(key) for key in KEYS]
    return Target(corpus, lambda data: leading_parts(bytes(data)), (2, 40, 1280), model.leading_parts)
