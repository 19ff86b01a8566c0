"""Every kind of step has the bytes that its first release sends and expects."""

import pytest

from nokv.cluster.mvcc.requests import (
    Add,
    CheckKeys,
    CheckLocks,
    CheckStatus,
    CommitAtOnce,
    CommitLocks,
    Fence,
    Forget,
    Heartbeat,
    LockRanges,
    Prewrite,
    PutIfVersion,
    Resolve,
    RollBack,
    StepGroup,
    StepKind,
    decode_step,
    encode_step,
)

WRITES = [(b"a", b"1"), (b"b", None)]
KEY = [(b"a", None)]
RELEASED = [
    (
        CommitAtOnce(7, WRITES, expiries={b"a": 99}),
        "0104010007000000000000000000000000000000000000000000000000000205016101316300000000000000020162f2b8a44e",
    ),
    (
        CommitAtOnce(7, WRITES, waits_for_locks=True, checks={b"a": b"d"}, after_ts=5, value_ttl_ms=9),
        "01040103070000000000000009000000000000000500000000000000000002010161013102016201016101642cdd69ce",
    ),
    (
        Prewrite(7, WRITES, primary=b"p", lock_ttl_ms=30, waits_for_locks=True, expiries={b"a": 99}),
        "010402010700000000000000000000000000000000000000000000001e01700205016101316300000000000000020162059daf11",
    ),
    (
        Prewrite(7, WRITES, primary=b"p", lock_ttl_ms=30, checks={}, after_ts=5, secondaries=[b"z"]),
        "010402060700000000000000000000000000000005000000000000001e01700201016101310201620001017af6220cc0",
    ),
    (
        CommitLocks(7, KEY, commit_ts=9, records_outcome=True),
        "010403010700000000000000090000000000000000000000000000000000010201619138ed39",
    ),
    (RollBack(7, KEY), "010404000700000000000000000000000000000000000000000000000000010201619b1c5846"),
    (Resolve(7, [], commit_ts=9), "010405000700000000000000090000000000000000000000000000000000003b69f0eb"),
    (
        CheckStatus(7, KEY, now_ts=9, reader_ts=8, lock_expired=True),
        "01040601070000000000000009000000000000000800000000000000000001020161a4ec3259",
    ),
    (Heartbeat(7, KEY, lock_ttl_ms=30), "010407000700000000000000000000000000000000000000000000001e000102016153d2c0c9"),
    (Forget(7, KEY), "010408000700000000000000000000000000000000000000000000000000010201611eaf1958"),
    (
        PutIfVersion(7, WRITES[:1], expected_version=3, expiries={b"a": 99}),
        "0104090007000000000000000300000000000000000000000000000000000105016101316300000000000000e33971c7",
    ),
    (
        PutIfVersion(7, KEY, expected_version=3, expected_token=5),
        "010409010700000000000000030000000000000005000000000000000000010201612b5ad0f8",
    ),
    (
        PutIfVersion(7, KEY, expected_version=0, expected_token=0),
        "01040901070000000000000000000000000000000000000000000000000001020161581f181d",
    ),
    (
        LockRanges(7, [(b"a", b"c")], primary=b"p", lock_ttl_ms=30, drops_family=True),
        "01040a010700000000000000000000000000000000000000000000001e017001010161016338794761",
    ),
    (
        StepGroup([Forget(7, KEY)]),
        "01040b0001000000000000000000000000000000000000000000000000000101016126010408000700000000000000000000"
        "000000000000000000000000000000010201611eaf1958587c912e",
    ),
    (
        CheckKeys(7, KEY, lock_expired=True),
        "01040c01070000000000000000000000000000000000000000000000000001020161bf8c25d6",
    ),
    (
        Add(7, [(b"a", b"1 -2.5")], is_int64=True, value_ttl_ms=9, after_ts=5),
        "01040d010700000000000000090000000000000005000000000000000000010101610631202d322e35f54ab867",
    ),
    (
        Fence(5, [(b"a", b"b")]),
        "01040e000500000000000000000000000000000000000000000000000000010101610162d5e1d165",
    ),
    (
        CheckLocks(5, [(b"a", b"b")]),
        "01040f000500000000000000000000000000000000000000000000000000010101610162046a251b",
    ),
    (
        CommitAtOnce(5, [(b"a", b"b")], declared_ts=4),
        "0104010805000000000000000000000000000000000000000000000000000101016101620400000000000000bb0eaaf6",
    ),
]


@pytest.mark.parametrize(("step", "released"), RELEASED, ids=[step.kind.name for step, _ in RELEASED])
def test_a_step_has_its_released_bytes(step, released):
    assert encode_step(step).hex() == released
    assert decode_step(bytes.fromhex(released), b"", b"") == step


def test_every_kind_is_pinned():
    assert {step.kind for step, _ in RELEASED} == set(StepKind)
