"""Crashes the engine's process, or cuts the power, at every disk operation.

The workload is a fixed list of operations, and `HISTORY[i]` is the database's contents after the first i of them. After
any crash, the next open must find one of these states. It must include every operation that was acknowledged as
durable, and batches must be atomic.
"""

import random
from collections.abc import Iterator

import pytest

import nokv
from tests.counts import count, sampled
from tests.crash.workload import (
    HISTORY,
    MAKES_DURABLE,
    OPERATIONS,
    OPTIONS,
    SEED,
    WORKLOAD,
    carry_out,
)
from tests.support.fakes.executor import StepExecutor
from tests.support.fakes.files import CRASH_MODES, CrashFiles, CrashMode, CrashPoint

IMAGES = count(2, 6, 20)  # crash images per disk operation
DOUBLE_CRASHES = count(200, 500, 5000)


def open_db(files: CrashFiles) -> nokv.DB:
    return nokv.open("db", files=files, executor=StepExecutor(inline=True), durability="process", **OPTIONS)


def run_workload(files: CrashFiles) -> tuple[int, int]:
    """Run until the crash. Return how many operations returned, and how many were acknowledged as durable."""
    done = durable = 0
    try:
        db = open_db(files)
        for number, (kind, _, sync) in enumerate(WORKLOAD):
            carry_out(db, number)
            done += 1
            if sync or kind in MAKES_DURABLE:
                durable = done
        db.close()
        durable = done
    except CrashPoint:
        pass
    return done, durable


def operation_count() -> int:
    files = CrashFiles(seed=SEED)
    done, _ = run_workload(files)
    assert done == OPERATIONS
    return files.operation_count


def check_image(files: CrashFiles, mode: CrashMode, seed: int, done: int, durable: int) -> None:
    promised = done if mode in ("process", "keep") else durable
    check_recovery(files.crash_clone(mode, seed=seed), seed, promised, done)


def check_recovery(image: CrashFiles, seed: int, promised: int, done: int) -> None:
    db = open_db(image)
    found = dict(db.scan())
    assert list(db.scan(reverse=True)) == sorted(found.items(), reverse=True)
    candidates = [i for i in range(promised, min(done + 1, OPERATIONS) + 1) if HISTORY[i] == found]
    assert candidates, f"recovered state is no state between operation {promised} and {done + 1}"
    assert {key: db.get(key) for key in HISTORY[-1]} == {key: found.get(key) for key in HISTORY[-1]}
    db.put(b"after", b"crash", sync=True)  # The recovered database works.
    second = open_db(image.crash_clone("drop", seed=seed))  # A second recovery changes nothing.
    assert dict(second.scan()) == {**found, b"after": b"crash"}
    second.close()
    db.close()


def crash_points(slice_index: int, slices: int) -> Iterator[int]:
    yield from range(1 + slice_index, operation_count() + 1, slices)


@pytest.mark.counted
@pytest.mark.parametrize("part", sampled(range(6), 6))
def test_crash_at_every_operation(part: int) -> None:
    """Crash at every disk operation, each with some of the six kinds of image. The six parts cover all kinds."""
    for number, k in enumerate(crash_points(part, 6)):
        files = CrashFiles(seed=k, crash_at=k)
        done, durable = run_workload(files)
        assert files.crashed
        for turn in range(IMAGES):
            mode: CrashMode = "random" if turn % 6 == 1 else CRASH_MODES[(number + part + turn) % 6]
            try:
                check_image(files, mode, k + turn // 6, done, durable)
            except (AssertionError, nokv.NoKVError) as error:
                raise AssertionError(
                    f"crash_at={k} turn={turn} ({files.operations[-1]}), mode={mode!r}, done={done}, "
                    f"durable={durable}: {error!r}"
                ) from error


@pytest.mark.counted
@pytest.mark.parametrize("part", sampled(range(4), 4))
def test_a_crash_inside_the_recovery(part: int) -> None:
    """Interrupt recovery at each of its disk operations. The next recovery must keep the same guarantees."""
    rng = random.Random(SEED + part)
    total = operation_count()
    left = DOUBLE_CRASHES // 4
    while left > 0:
        k, mode = rng.randrange(1, total + 1), rng.choice(CRASH_MODES)
        files = CrashFiles(seed=k, crash_at=k)
        done, durable = run_workload(files)
        whole = files.crash_clone(mode, seed=k)
        open_db(whole)  # deliberately never closed
        for at in range(1, whole.operation_count + 1):
            image = files.crash_clone(mode, seed=k)
            image.crash_at = at
            with pytest.raises(CrashPoint):
                open_db(image)
            again = rng.choice(CRASH_MODES)
            gentle = {mode, again} <= {"process", "keep"}
            try:
                check_recovery(image.crash_clone(again, seed=at), at, done if gentle else durable, done)
            except (AssertionError, nokv.NoKVError) as error:
                raise AssertionError(f"crash_at={k}, mode={mode!r}, then {at} and {again!r}: {error!r}") from error
            left -= 1
