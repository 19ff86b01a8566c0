"""Fills a store for `nokv du`, and reads the sizes that it prints."""

import json
from collections import Counter

from tests.e2e.helpers.commands import ok

SAMPLED = {"cli.usage.SCANNED_KEYS_MAX": 0, "engine.live_sample.BLOCKS": 200}


def sizes(*words):
    document = json.loads(ok("du", "--json", *words))
    return {row["prefix"]["text"]: row["bytes"] for family in document["families"] for row in family["prefixes"]}


def fill(db, rng, flush):
    """Write small, compressible and large values, and old versions and deleted keys. Return the bytes by prefix."""
    other = db.family("other", create=True)
    for turn in range(4):
        db.put_many((b"user:%05d" % n, rng.randbytes(100)) for n in range(turn, 8000, 4))
        db.put_many((b"again:%d" % n, rng.randbytes(2000)) for n in range(400))
        db.put_many((b"gone:%d" % n, rng.randbytes(2000)) for n in range(turn, 400, 4))
        other.put_many((b"log/%05d" % n, b"nothing new " * 30) for n in range(turn, 4000, 4))
        db.put_many((b"photo:%d" % n, rng.randbytes(100_000)) for n in range(turn, 20, 4))
        db.put(b"zeros:%d" % turn, bytes(300_000))
        if turn < 3:
            flush()
    db.delete_range(prefix=b"gone:")
    db.delete(b"photo:0")
    truth = Counter()
    for key, value in (*db.scan(), *other.scan()):
        truth[key.decode().rstrip("0123456789")] += len(key) + len(value)
    return truth
