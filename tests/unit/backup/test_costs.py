"""However the data has changed, a backup costs at most 1.2 times what a full one does.

Time is represented by the work that it consists of: the passes over the source, and the fingerprints that are read."""

import random
import tracemalloc

import pytest

import nokv
from nokv.backup import changes, create, runs
from nokv.backup.create import create_from_database
from tests.unit.backup.rows import restored, rows_of

ROWS = 8000
BUFFER_BYTES = 600_000  # for reading earlier runs. It does not grow with the data, and is 2 % of a process's memory


def new_rows(rng, count, prefix=b"s"):
    return {prefix + rng.randbytes(8).hex().encode(): rng.randbytes(12) for _ in range(count)}


def change(db, rng, kind, share):
    keys = list(db.keys())
    count = int(len(keys) * share)
    match kind:
        case "oldest":
            db.delete_range(None, keys[count])
        case "one below all":
            db.put(b"a", b"")
        case "update":
            db.put_many({key: rng.randbytes(12) for key in rng.sample(keys, count)})
        case "delete" | "turnover":
            with db.write_batch() as batch:
                for key in rng.sample(keys, count):
                    batch.delete(key)
            db.put_many(new_rows(rng, count if kind == "turnover" else 0))
        case "turnover at the end":
            db.delete_range(keys[-count], None)
            db.put_many(new_rows(rng, count, b"t"))
    db.compact()


def measured(db, place, monkeypatch, **options):
    """Return a new backup, and its costs by name."""
    costs = {"passes": 0, "fingerprints": 0, "earlier keys in memory": 0}
    make_source, decode_frame, changed_rows = create.Source, runs.decode_frame, changes.changed_rows

    def source(pages, row):
        return make_source(lambda: costs.update(passes=costs["passes"] + 1) or pages(), row)

    def decode(*arguments):
        frame = decode_frame(*arguments)
        costs["fingerprints"] += len(frame[0])
        return frame

    def compare(rows, old, salt):
        costs["earlier keys in memory"] = max(costs["earlier keys in memory"], len(old))
        return changed_rows(rows, old, salt)

    with monkeypatch.context() as patch:
        patch.setattr(create, "Source", source)
        patch.setattr(runs, "decode_frame", decode)
        patch.setattr(changes, "changed_rows", compare)
        tracemalloc.start()
        try:
            backup = create_from_database(db, place, **options).backup
            costs["memory"] = tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()
    costs["bytes"] = sum(path.stat().st_size for path in (place / backup.id).iterdir())
    return backup, costs


def check(tmp_path, monkeypatch, rng, steps):
    """Make a backup after each (kind, share), and return the costs of the last."""
    monkeypatch.setattr(changes, "RANGE_ROWS_MAX", 256)
    monkeypatch.setattr(runs, "BLOCK_ENTRIES", 32)
    with nokv.open(tmp_path / "db") as db:
        db.put_many(new_rows(rng, ROWS))
        create_from_database(db, tmp_path / "place")
        for kind, share in steps:
            change(db, rng, kind, share)
            backup, costs = measured(db, tmp_path / "place", monkeypatch)
            full = measured(db, tmp_path / "full", monkeypatch, full=True)[1]
            assert all(costs[name] <= 1.2 * full[name] for name in ("passes", "bytes")), (costs, full)
            assert costs["memory"] <= 1.2 * full["memory"] + BUFFER_BYTES, (costs, full)
            assert costs["earlier keys in memory"] <= (runs.STEP_BLOCKS_MAX + 1) * runs.BLOCK_ENTRIES * backup.runs
            assert costs["fingerprints"] <= 3 * len(db) + 1000, costs
        assert restored(tmp_path / "place", backup) == rows_of(db)
    return costs


@pytest.mark.long(ci=True)
def test_deleted_keys_are_read_once(tmp_path, monkeypatch):
    costs = check(tmp_path, monkeypatch, random.Random(1), [("oldest", 0.4), ("oldest", 0.001)])
    assert costs["fingerprints"] < ROWS / 10


@pytest.mark.long(ci=True)
def test_a_new_key_among_many_deleted_ones(tmp_path, monkeypatch):
    check(tmp_path, monkeypatch, random.Random(3), [("oldest", 0.4), ("one below all", 0)])


def test_data_that_turns_over_is_stored_once(tmp_path, monkeypatch):
    check(tmp_path, monkeypatch, random.Random(2), [("turnover", 1)])


@pytest.mark.parametrize("seed", [pytest.param(seed, marks=pytest.mark.long(ci=seed < 2)) for seed in range(20)])
def test_any_history(tmp_path, monkeypatch, seed):
    rng, kinds = random.Random(seed), ["oldest", "update", "delete", "turnover", "turnover at the end"]
    check(tmp_path, monkeypatch, rng, [(rng.choice(kinds), rng.choice([0.01, 0.2, 0.45, 0.7])) for _ in range(5)])
