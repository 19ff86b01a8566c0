"""Values in pieces agree with a dict of bytes."""

import random

import pytest

from nokv.compat import blobs
from nokv.compat.blobs import Blobs


@pytest.mark.parametrize("seed", range(3))
def test_reads_and_listings_agree_with_a_dict(nokv_db, monkeypatch, seed):
    monkeypatch.setattr(blobs, "PIECE_BYTES", 4)
    rng, model = random.Random(seed), {}
    family = nokv_db.family("blobs", create=True)
    stored = Blobs(family, str, str)
    names = ["", "a", "a\0", "a/b", "ab", "é"]
    for _ in range(200):
        key, value = (rng.choice(names), rng.choice(names)), rng.randbytes(rng.choice((0, 3, 4, 5, 8, 21)))
        with nokv_db.transaction() as transaction:
            match rng.randrange(10):
                case 0:
                    stored.within(transaction).delete_range(key[:1])
                    model = {other: old for other, old in model.items() if other[0] != key[0]}
                case 1 | 2:
                    stored.within(transaction).delete(key)
                    model.pop(key, None)
                case _:
                    stored.within(transaction).write(key, value)
                    model[key] = value
        key, start, stop = (rng.choice(names), rng.choice(names)), rng.randrange(12), rng.choice((None, 0, 4, 7, 30))
        assert stored.read(key) == model.get(key)
        assert stored.read(key, start, stop) == (model[key][start:stop] if key in model else None)
        assert list(stored.sizes(())) == [(one, len(model[one])) for one in sorted(model)]
        assert list(stored.items(key[:1])) == sorted(item for item in model.items() if item[0][0] == key[0])
        assert family.count() == sum(1 + max(1, (len(value) + 3) // 4) for value in model.values())
