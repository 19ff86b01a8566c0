"""A commit by value that also expects an expiry. The simulator covers the values that were not promoted."""

import pytest

import nokv
from nokv.cluster.mvcc import MVCC_FAMILIES
from nokv.cluster.mvcc.requests import CommitAtOnce, Records, carry_out, digest_of, with_expiry
from nokv.cluster.mvcc.steps import Outcome
from nokv.cluster.mvcc.view import RegionView

LATE_MS = 1 << 42


@pytest.mark.parametrize("stored_ms", [None, LATE_MS])
def test_the_expiry_of_a_promoted_value_is_compared(tmp_path, stored_ms):
    with nokv.open(tmp_path) as db:
        for name in MVCC_FAMILIES:
            db.family(name, create=True)
        with db.transaction() as txn:
            txn.put(b"key", b"old", expires_at_ms=stored_ms)
        for expected_ms in (None, LATE_MS, LATE_MS + 1):
            step = CommitAtOnce(5, [(b"key", b"new")], checks={b"key": with_expiry(digest_of(b"old"), expected_ms)})
            answer = carry_out(step, RegionView(db), Records(), next_ts=6, collected_ts=0, start=b"", end=b"")
            assert answer.outcome is (Outcome.DONE if expected_ms == stored_ms else Outcome.CONFLICT)
