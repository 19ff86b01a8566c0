"""Tables with small entries in each encoding."""

import random

import zstandard

from nokv._ext.sst.groupwriter import sample_groups
from tests.unit.engine.tables import build, opened
from tests.unit.engine.text_tables import WORDS, text, trained


def small_entries(count, seed=1):
    """Return records whose keys and values differ in their middles, with deletes and several versions."""
    rng, entries = random.Random(seed), []
    for number in range(count):
        key = b"\0dir%d/%s.suffix" % (number // 9, rng.choice(WORDS[:12]) + b"%04d" % number)
        for sequence in sorted(rng.sample(range(1, 70_000), rng.choice([1, 1, 1, 4])), reverse=True):
            value = b'{"name": "%s", "kind": 1}' % text(rng, rng.randrange(4), WORDS[:12])
            entries.append((key, sequence, 0, b"") if rng.random() < 0.1 else (key, sequence, 1, value))
    return sorted(entries, key=lambda entry: entry[0])


SYMBOLS = trained([text(random.Random(n), vocabulary=WORDS[:12]) for n in range(60)])
STARTS = sorted({entry[0] for entry in small_entries(3000)})[::100]
ZSTD = zstandard.train_dictionary(
    600, sample_groups(opened(build(small_entries(3000))).cursor(), STARTS, deltas=False), k=50, d=8
).as_bytes()
ENCODINGS = {
    "plain": {"codec": "none"},
    "packed": {"codec": "lz4", "dictionary": SYMBOLS},
    "deltas": {"codec": "lz4", "deltas": True},
    "packed deltas": {"codec": "lz4", "deltas": True, "dictionary": SYMBOLS},
    "zstd": {"codec": "zstd"},
    "zstd deltas": {"codec": "zstd", "deltas": True, "zstd_dictionary": ZSTD},
}


def table(entries, encoding, **options):
    return build(entries, version=4, **ENCODINGS[encoding], **options)
