"""A workload with every kind of write, and the states that it passes through."""

import random

import nokv
from tests.counts import count

OPERATIONS = count(200, 200, 750)
SEED = 20261
OPTIONS = {
    "write_buffer_bytes": 8192,
    "wal_segment_bytes": 4096,
    "l0_files_trigger": 3,
    "table_bytes": 4096,
    "level_base_bytes": 16384,
    "manifest_bytes_max": 2048,
    "value_file_threshold": 500,
    "value_file_bytes": 2048,
}
State = dict[bytes, bytes]
Operation = tuple[str, list[tuple[bytes, bytes | None]], bool]


def make_workload() -> list[Operation]:
    rng = random.Random(SEED)
    operations: list[Operation] = []
    for number in range(OPERATIONS):
        kinds = ["put", "delete", "delete_range", "batch", "flush", "compact", "compact_range"]
        kind = rng.choices(kinds, [54, 10, 8, 22, 4, 2, 2])[0]
        sync = rng.random() < 0.2
        changes: list[tuple[bytes, bytes | None]] = []
        count = {"put": 1, "delete": 1, "batch": rng.randrange(2, 9)}.get(kind, 0)
        for _ in range(count):
            key = b"key%03d" % rng.randrange(60)
            if kind == "delete" or (kind == "batch" and rng.random() < 0.25):
                changes.append((key, None))
            else:
                changes.append((key, b"%d:" % number + bytes([number % 256]) * rng.choice([0, 10, 100, 600])))
        if kind == "delete_range":
            start = rng.randrange(60)
            changes.append((b"key%03d" % start, b"key%03d" % rng.randrange(start, min(70, start + 15))))
        operations.append((kind, changes, sync))
    return operations


def make_history(operations: list[Operation]) -> list[State]:
    state: State = {}
    history = [dict(state)]
    for kind, changes, _ in operations:
        for key, value in changes:
            if kind == "delete_range":
                state = {k: v for k, v in state.items() if not (value is not None and key <= k < value)}
            elif value is None:
                state.pop(key, None)
            else:
                state[key] = value
        history.append(dict(state))
    return history


WORKLOAD = make_workload()
HISTORY = make_history(WORKLOAD)


def carry_out(db: nokv.DB, number: int) -> None:
    """Run one operation. Some values expire in the far future. Batches also put expired values, which deletes."""
    kind, changes, sync = WORKLOAD[number]
    if kind == "put":
        ((key, value),) = changes
        assert value is not None
        db.put(key, value, ttl_ms=1 << 40 if number % 4 == 0 else None, sync=sync)
    elif kind == "delete":
        db.delete(changes[0][0], sync=sync)
    elif kind == "delete_range":
        db.delete_range(*changes[0], sync=sync)
    elif kind == "batch":
        with db.write_batch(sync=sync) as batch:
            for key, value in changes:
                if value is None and number % 2:
                    batch.put(key, b"expired", expires_at_ms=1)
                elif value is None:
                    batch.delete(key)
                else:
                    batch.put(key, value)
    elif kind == "flush":
        db.flush()
    elif kind == "compact":
        db.compact()
    else:
        db.compact(b"key020", b"key040")


MAKES_DURABLE = ("flush", "compact", "compact_range")
