"""How long a writer waits when compaction has fallen behind."""

from __future__ import annotations

from random import Random

import nokv
from nokv.testing.executor import StepExecutor


def test_a_writer_waits_for_level_0_and_not_for_the_levels_below(tmp_path):
    executor, random = StepExecutor(), Random(1)
    sizes = {"write_buffer_bytes": 1 << 16, "table_bytes": 4096, "level_base_bytes": 8192}
    with nokv.open(tmp_path, executor=executor, l0_files_trigger=2, l0_files_slow=4, **sizes) as db:
        while not db.stats()["write"]["waits"]:
            db.put_many({random.randbytes(8): random.randbytes(100) for _ in range(200)})
            db.flush()
        assert db.stats()["compaction"]["count"] == 1
        executor.run_all()
        assert db.stats()["compaction"]["count"] > 10


def test_a_program_that_never_fills_a_memtable_does_not_pile_up_tables(tmp_path):
    random, model = Random(1), {}
    for _ in range(9):
        with nokv.open(tmp_path, l0_files_trigger=2, l0_files_slow=4) as db:
            assert db.stats()["lsm"]["l0_files"] < 4
            db.put_many(pairs := {random.randbytes(8): random.randbytes(100) for _ in range(1000)})
            model |= pairs
    with nokv.open(tmp_path) as db:
        assert dict(db) == model
