"""Builds the steps of transactions from the fields that all kinds share on the wire.

This is for tests that loop over the kinds, or send what no client would. Others use the classes of the steps.

See docs/internals/formats/command.md.
"""

from nokv._ext.cluster.transaction import pack_step
from nokv.cluster.mvcc.requests import decode_step


def packed_step(
    kind,
    start_ts,
    mutations,
    primary=b"",
    ts=0,
    reader_ts=0,
    ttl_ms=0,
    flag=False,
    expiries=None,
    checks=None,
    secondaries=None,
):
    """Return the bytes of a step with these fields, whether or not its kind uses them."""
    return pack_step(
        kind.value,
        start_ts,
        mutations,
        flag=flag,
        first=ts,
        second=reader_ts,
        lock_ttl_ms=ttl_ms,
        primary=primary,
        expiries=expiries,
        checks=checks,
        secondaries=secondaries,
    )


def decoded_step(*arguments, **fields):
    """Return the step that a store decodes from `packed_step` of the same arguments."""
    return decode_step(packed_step(*arguments, **fields), b"", b"")
