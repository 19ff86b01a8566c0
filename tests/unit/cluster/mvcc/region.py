"""A region that carries out the steps of transactions."""

from nokv.cluster.mvcc import MvccReader
from nokv.cluster.mvcc.requests import (
    Records,
    StepKind,
    carry_out,
    decode_answer,
    encode_answer,
)
from nokv.cluster.mvcc.steps import Answer, Outcome
from tests.support.steps import decoded_step
from tests.unit.cluster.mvcc.dict_view import DictView

NAMES = {1: "lock", 2: "write", 3: "default", 4: "local"}
KEY, OTHER = b"k", b"other"
SECOND = 1000 << 18
START = 100 * SECOND  # the start_ts of the transaction under test
LONG = b"L" * 2000


def write(view: DictView, records: Records) -> None:
    for family, key, value in records:
        rows = view.family(NAMES[family]).rows
        if value is None:
            rows.pop(key, None)
        else:
            rows[key] = value


class Region:
    """A region that keeps its records in dicts and executes steps as a leader does."""

    def __init__(self, plain: dict[bytes, bytes] | None = None) -> None:
        self.view = DictView({})
        self.view.rows.update(plain or {})
        self.newest = START
        self.collected_ts = 0
        self.counts = False

    def do(
        self, kind: StepKind, start_ts: int = START, *keys: bytes, value: bytes | None = b"v", **more: int
    ) -> Answer:
        mutations = [(key, value) for key in keys or (KEY,)]
        step = decoded_step(kind, start_ts, mutations, **{"primary": KEY, "ttl_ms": 3000, **more})
        records = Records()
        answer = carry_out(
            step,
            self.view,
            records,
            next_ts=self.newest + 1,
            collected_ts=self.collected_ts,
            start=b"",
            end=b"",
            counts=self.counts,
        )
        assert (
            not records
            or kind is StepKind.PUT_IF_VERSION
            or answer.outcome in (Outcome.DONE, Outcome.ROLLED_BACK, Outcome.ALIVE, Outcome.TOO_OLD)
        )
        write(self.view, records)
        self.newest = max(self.newest, answer.ts if answer.outcome is Outcome.DONE else 0, start_ts)
        return decode_answer(encode_answer(answer))

    def get(self, key: bytes = KEY, ts: int = START + 10 * SECOND) -> bytes | None:
        return MvccReader(self.view).get(key, ts)


COMMIT_TS = START + 5 * SECOND
