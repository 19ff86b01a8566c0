"""A frame whose items are stored without compression reads like any other."""

import random

import pytest

from nokv.backup.frames import decode_frame, encode_frame


@pytest.mark.parametrize(("count", "item_bytes"), [(1, 0), (1, 8), (256, 8), (1, 65_535), (2, 32_768), (300, 500)])
def test_hashes_come_back_also_if_one_stored_block_cannot_hold_them(count, item_bytes):
    rng = random.Random(count)
    keys = [b"key %05d" % n for n in range(count)]
    items = [rng.randbytes(item_bytes) for _ in keys]
    frame = encode_frame(keys, items, are_hashes=True)
    assert decode_frame(frame, 0, "file") == (keys, items, len(frame))
