"""The rules of store_model.py on a directory, with exports and crashes, under random options and knobs."""

from contextlib import ExitStack
from typing import Any

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import initialize, invariant, rule

import nokv
from tests.counts import count
from tests.model.store_model import FAMILIES, KEYS, StoreModel, in_order, select, writes
from tests.support.fakes.clock import FakeClock
from tests.support.fakes.executor import StepExecutor
from tests.support.fakes.files import CrashFiles
from tests.support.knobs import draw, knobs
from tests.support.knobs.table import ENGINE


def reaches(change: tuple[Any, ...], first: bytes | None) -> bool:
    """Return True if `change` writes a key at or above `first`."""
    if change[0] != "delete_range":
        return first is None or change[2] >= first
    end = in_order(change[2], change[3])[1]
    return writes(change) and (first is None or end is None or end > first)


class EngineModel(StoreModel):
    def __init__(self) -> None:
        super().__init__(FakeClock())
        self.files = CrashFiles()
        self.options: dict[str, Any] = {}
        self.stack = ExitStack()

    @initialize(
        write_buffer_bytes=st.sampled_from([4096, 20000, 1 << 20]),
        wal_segment_bytes=st.sampled_from([1024, 8192, 1 << 20]),
        compression=st.sampled_from(["none", "lz4", "zstd"]),
        l0_files_trigger=st.sampled_from([2, 4]),
        level_base_bytes=st.sampled_from([300, 4096, 1 << 20]),
        level_growth=st.sampled_from([2, 10]),
        table_bytes=st.sampled_from([1, 600, 8192]),
        bloom_bits=st.sampled_from([0, 10]),
        block_bytes=st.sampled_from([64, 256, 4096]),
        value_file_threshold=st.sampled_from([0, 1, 60, 64 << 10]),
        block_cache_bytes=st.sampled_from([8192, 100_000, 128 << 20]),
        value_file_bytes=st.sampled_from([1024, 1 << 20]),
        inline=st.booleans(),
        drawn=st.integers(0, 1 << 32).map(lambda seed: draw(seed, ENGINE)),
    )
    def start(self, inline: bool, drawn: dict[str, float], **options: Any) -> None:
        self.stack.enter_context(knobs(drawn))
        self.options = options
        self.inline = inline
        self.open()

    def open(self) -> None:
        super().open()
        self.executor = StepExecutor(inline=self.inline)
        self.db = nokv.open(
            "db",
            files=self.files,
            clock=self.clock,
            executor=self.executor,
            durability="process",
            families=FAMILIES[1:],
            **self.options,
        )

    def teardown(self) -> None:
        with self.stack:
            super().teardown()

    def must_conflict(self, meanwhile: tuple[Any, ...], first: bytes | None) -> bool:
        return reaches(meanwhile, first)

    def compacted(self, family: str, start: bytes | None, end: bytes | None, *, whole: bool) -> None:
        live = select(self.expected[family], start, end, None, False, None)
        assert self.stored(family, start, end, values_only=not whole) == [key for key, _ in live]

    def stored(self, family: str, start: bytes | None, end: bytes | None, values_only: bool = False) -> list[bytes]:
        """Return the keys of all stored entries, including those that readers cannot see."""
        number = self.db.families()[family or "plain"]
        return [
            prefix[1:]
            for prefix, _, kind, _ in self.db._scan_all(self.db._view)
            if prefix[0] == number
            and (start is None or prefix[1:] >= start)
            and (end is None or prefix[1:] < end)
            and not (values_only and kind == 0)
        ]

    @rule(family=st.sampled_from(["", "lock"]), start=st.none() | KEYS, end=st.none() | KEYS, n=st.integers(0, 10**9))
    def export(self, family: str, start: bytes | None, end: bytes | None, n: int) -> None:
        """Ingesting the tables that were just exported does not change the data."""
        start, end = in_order(start, end)
        self.exports = getattr(self, "exports", 0) + 1
        directory = f"out-{self.exports}-{n}"
        tables = self.db.export_sst(directory, [(family or "plain", start, end)])
        self.db.ingest_sst([[f"{directory}/{table.name}" for table in tables]])

    @rule()
    def background(self) -> None:
        self.executor.run_all()

    @rule(mode=st.sampled_from(["process", "drop", "random", "torn"]), seed=st.integers(0, 1000))
    def crash(self, mode: Any, seed: int) -> None:
        if mode != "process":
            self.db.sync()
        self.files = self.files.crash_clone(mode, seed=seed)
        self.open()

    @rule()
    def read_only_handle(self) -> None:
        with nokv.open("db", files=self.files, clock=self.clock, read_only=True) as reader:
            for family, state in self.expected.items():
                target = reader.family(family) if family else reader
                assert list(target.scan(reverse=True)) == sorted(state.items(), reverse=True)

    @invariant()
    def memtables_are_sound(self) -> None:
        view = self.db._view
        for memtable in (view.mem, *view.immutables):
            memtable.check()

    @invariant()
    def log_is_sound(self) -> None:
        self.db._wal.check()

    @rule()
    def verify(self) -> None:
        assert self.db.verify().damaged == ()
        self.db._versions.check()


EngineModel.TestCase.settings = settings(
    max_examples=count(50, 300, 20_000),
    stateful_step_count=50,
    print_blob=True,
    suppress_health_check=list(HealthCheck),
)
TestEngineModel = pytest.mark.counted(EngineModel.TestCase)
