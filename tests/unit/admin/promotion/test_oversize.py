"""Records that a cluster could not read block the promotion, and those that it could not write cause a warning."""

from pathlib import Path

import pytest

import nokv
from nokv.admin.promotion import oversize
from nokv.admin.promotion.init import init
from nokv.admin.promotion.oversize import check_sizes
from nokv.admin.promotion.plan import plan
from nokv.errors import PreconditionFailed

LIMIT = 64 << 20


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("flushed", [True, False])
def test_values_and_keys_above_the_limits_are_named(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, flushed: bool
) -> None:
    path = str(tmp_path / "db")
    with nokv.open(path) as db:
        db.put(b"fits", bytes(LIMIT))
        db.put(b"was large", bytes(LIMIT + 1))
        db.put(b"was large", b"now small")
        db.put(b"k" * 58_232, b"")
        if flushed:
            db.flush()
        assert check_sizes(db) == ("", [])
        db.put(b"video", bytes(LIMIT + 1))
        db.put(b"expiring", bytes(LIMIT + 1), ttl_ms=3_600_000)
        db.put(b"l" * 58_233, b"")
        if flushed:
            db.flush()
        found, (told, long_keys) = check_sizes(db)
        assert found == ""
        monkeypatch.setattr(oversize, "READ_MAX", LIMIT)
        found, _ = check_sizes(db)
        assert told.partition(": ")[2] == found.partition(": ")[2]
        assert "b'video' (67,108,865 bytes)" in found
        assert "b'expiring' (67,108,865 bytes)" in found
        assert "lll" not in found and "(58,233 bytes)" in long_keys
        assert "fits" not in found and "small" not in found
    (blocker,) = plan(path).blockers
    assert (blocker.name, blocker.detail) == ("oversized", found)
    with pytest.raises(PreconditionFailed, match="video"):
        init(path, store_id=1, region_id=1, peer_id=101)
    monkeypatch.undo()
    assert plan(path).eligible and "video" in plan(path).warnings[0]
    with nokv.open(path) as db:
        db.delete(b"video")
        db.delete(b"expiring")
    assert plan(path).eligible and "can be read" in plan(path).warnings[0]
