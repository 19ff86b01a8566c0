"""Repeatedly kills a real process (stress.py) with SIGKILL at random times, in one directory.

Every acknowledged write must survive, batches must be atomic, and nothing else may appear.
"""

import random
import subprocess
import sys
import time
from pathlib import Path

import pytest

import nokv
from nokv.engine.options import EngineOptions
from tests.counts import count
from tests.crash.killed_writer import SEED, Expected, acknowledgements, environment
from tests.crash.stress import Plan, command, draw_options

ROUNDS = count(8, 8, 8)
SECONDS = count(0, 120, 3600)  # minimum duration; at least ROUNDS rounds run
THREADS = 3


def stress(tmp_path: Path, *, rounds: int, seconds: float, plant: str = "") -> int:
    """Run rounds that each end with a kill, and return the number of acknowledged writes."""
    rng = random.Random(SEED)
    path = str(tmp_path / "db")
    started, turn, acknowledged = time.monotonic(), 0, 0
    every = {threads: Expected(SEED + threads, threads) for threads in (1, THREADS)}
    while turn < rounds or time.monotonic() - started < seconds:
        turn += 1
        threads = rng.choice(sorted(every))
        expected = every[threads]
        here = f"{path}{threads}"
        plan = Plan(here, expected.seed, list(expected.next), draw_options(rng), plant=plant)
        writes = rng.randrange(1, 400)
        where = f"seed {SEED}, round {turn}, plan {plan}"
        with subprocess.Popen(
            command(plan), stdout=subprocess.PIPE, stderr=subprocess.PIPE, env=environment()
        ) as child:
            assert child.stdout is not None and child.stderr is not None
            if rng.random() < 0.15:  # while it opens
                try:
                    child.wait(rng.random() * 0.3)
                except subprocess.TimeoutExpired:
                    pass
            else:
                for me, number in acknowledgements(iter(child.stdout.readline, b"")):
                    expected.acknowledge(me, number)
                    acknowledged += 1
                    writes -= 1
                    if writes == 0:
                        break
            child.kill()
            for me, number in acknowledgements(iter(child.stdout.read().splitlines(keepends=True))):
                expected.acknowledge(me, number)
                acknowledged += 1
            said = child.stderr.read().decode()
        assert child.returncode == -9, f"{where}: it ended by itself with {child.returncode}\n{said[-3000:]}"
        try:
            expected.check_all(here, draw_options(rng) if rng.random() < 0.5 else plan.options)
        except (AssertionError, nokv.NoKVError) as error:
            raise AssertionError(f"{where}: {error!r}") from error
    return acknowledged


@pytest.mark.counted
@pytest.mark.timeout(5000)
def test_acknowledged_writes_survive_sigkill(tmp_path: Path) -> None:
    acknowledged = stress(tmp_path, rounds=ROUNDS, seconds=SECONDS)
    assert acknowledged >= 10 * ROUNDS
    print(f"{acknowledged} acknowledged writes")


LOADER = """
import itertools, os, random, sys, nokv
db = nokv.open(sys.argv[1], write_buffer_bytes=int(sys.argv[2]))
for batch in itertools.count(int(sys.argv[3])):
    value = random.Random(batch).randbytes(int(sys.argv[2]) // 1000)
    db.put_many([(b"%02d:%06d" % (row, batch), value) for row in range(100)])
    os.write(1, b"%d %d\\n" % (db._background.compactor.load.running, batch))
"""


@pytest.mark.long(ci=True)
@pytest.mark.parametrize(("buffer_bytes", "rounds"), [(EngineOptions().write_buffer_bytes, 1), (1 << 16, 4)])
def test_a_bulk_load_survives_sigkill(tmp_path: Path, buffer_bytes: int, rounds: int) -> None:
    """stress.py overwrites and deletes, which the engine seldom takes for a load."""
    rng, batches = random.Random(SEED), 0
    for _ in range(rounds):
        loader = [sys.executable, "-c", LOADER, str(tmp_path), str(buffer_bytes), str(batches)]
        left, limit = rng.randrange(1, 15 * rounds), batches + 300 * rounds
        with subprocess.Popen(loader, stdout=subprocess.PIPE, env=environment()) as child:
            assert child.stdout is not None
            for is_load, batch in acknowledgements(iter(child.stdout.readline, b"")):
                batches = batch + 1
                left -= is_load
                if left <= 0 or batches > limit:
                    child.kill()
        assert left <= 0, "no load was recognised"
        with nokv.open(tmp_path, read_only=True) as db:
            for batch in range(batches):
                found = db.get_many([b"%02d:%06d" % (row, batch) for row in range(100)])
                assert set(found) == {random.Random(batch).randbytes(buffer_bytes // 1000)}, f"seed {SEED}"
    with nokv.open(tmp_path) as db:
        assert batches * 100 <= len(db) <= (batches + 1) * 100
        db.check()


@pytest.mark.sample(1)
@pytest.mark.parametrize("plant", ["no log", "halves"])
def test_planted_bugs_are_found(tmp_path: Path, plant: str) -> None:
    """The bugs are an unlogged batch, and a batch that is written in two parts with a kill between them."""
    with pytest.raises(AssertionError, match=r"seed .*(thread \d before|by itself with 3)"):
        stress(tmp_path, rounds=200, seconds=0, plant=plant)
