"""Steps that a client sends again: they give the same answer and add nothing to the log."""

import pytest

from nokv.cluster.mvcc.requests import Records, StepKind, carry_out
from nokv.cluster.mvcc.steps import Outcome
from tests.support.steps import decoded_step
from tests.unit.cluster.mvcc.region import KEY, LONG, OTHER, START, Region


@pytest.mark.parametrize(
    ("kind", "fields", "outcome"),
    [
        (StepKind.PREWRITE, {}, Outcome.DONE),
        (StepKind.COMMIT, {"ts": START + 5, "flag": True}, Outcome.DONE),
        (StepKind.ROLL_BACK, {}, Outcome.ROLLED_BACK),
    ],
)
def test_a_repeated_step_writes_nothing_and_answers_as_before(kind, fields, outcome):
    region = Region()
    region.do(StepKind.PREWRITE, START, KEY, OTHER, value=LONG)
    first = region.do(kind, START, KEY, OTHER, value=LONG, **fields)
    step = decoded_step(kind, START, [(KEY, LONG), (OTHER, LONG)], primary=KEY, ttl_ms=3000, **fields)
    records = Records()
    again = carry_out(step, region.view, records, next_ts=START + 99, collected_ts=0, start=b"", end=b"")
    assert (again, again.outcome, list(records)) == (first, outcome, [])
