"""Threads and processes write to a declared family while its indexes are built, and while the builder is killed."""

import contextlib
import multiprocessing
import os
import random
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import pytest

import nokv
from nokv.api.schema.checking import check_indexes
from nokv.api.schema.driving import finish
from tests.counts import count
from tests.support.knobs import knobs

RECORDS = 300
SMALL_STEPS = {"api.schema.procedures.STEP_ROWS_MAX": 20, "api.schema.procedures.FETCHED_ROWS": 10}
INDEXES = {"amount": "amount", "seat": nokv.Index("seat", unique=True)}
TOTAL = 100 * RECORDS


@dataclass
class Account:
    id: int
    amount: int
    seat: int


def declare(db, version, **options):
    upgrade = {2: lambda fields: {**fields, "amount": 10 * fields["amount"]}} if version == 2 else None
    return db.declare("accounts", key="id", value=Account, version=version, upgrade=upgrade, **options)


def fill(db):
    declare(db, 1).put_many({number: Account(number, 100, number) for number in range(RECORDS)})


def write(db, seed, started, stop):
    """Move amounts and swap seats, which keeps the total and all seats, until `stop` is set or an upgrade begins."""
    rng, accounts = random.Random(seed), declare(db, 1)

    def exchange(txn):
        view = accounts.within(txn)
        first, second = view.get_many(rng.sample(range(RECORDS), 2))
        view.put(first.id, Account(first.id, first.amount - 1, second.seat), ttl_ms=rng.choice([None, 10**9]))
        view.put(second.id, Account(second.id, second.amount + 1, first.seat))

    started.wait(60)
    with contextlib.suppress(nokv.SchemaMismatch):
        while not stop.is_set():
            db.run(exchange, attempts_max=10_000)
            accounts.put(RECORDS + seed, Account(RECORDS + seed, 0, -rng.randrange(1, 100) * 10 - seed))
            accounts.delete(RECORDS + seed)


def assert_whole(db, version):
    accounts = declare(db, version, indexes=INDEXES)
    assert finish(check_indexes(db, "accounts")) == []
    assert accounts.index("seat").count(0) == RECORDS
    assert accounts.index("amount").summary("amount").sum == TOTAL * 10 ** (version - 1)


@pytest.mark.counted
@pytest.mark.parametrize("seed", range(count(2, 10, 300)))
def test_threads_write_beside_a_build_and_an_upgrade(seed, memory_path):
    started, stop = threading.Barrier(3), threading.Event()
    with knobs(SMALL_STEPS), nokv.open(memory_path / "db", shared=seed % 2 == 1) as db, ThreadPoolExecutor(2) as pool:
        fill(db)
        writers = [pool.submit(write, db, number, started, stop) for number in (1, 2)]
        try:
            started.wait(60)
            assert_whole(db, 1)
            declare(db, 2)
        finally:
            stop.set()
        for writer in writers:
            writer.result()
        assert_whole(db, 2)


def write_in_process(path, *arguments):
    with nokv.open(path, shared=True) as db:
        write(db, *arguments)


def declare_and_die(path, version, delay_s):
    def die_soon(_done):
        threading.Timer(delay_s, os.kill, (os.getpid(), signal.SIGKILL)).start()

    with knobs(SMALL_STEPS), nokv.open(path, shared=True) as db:
        declare(db, version, indexes=INDEXES, progress=die_soon)


@pytest.mark.counted
@pytest.mark.long(ci=True)
@pytest.mark.parametrize("seed", range(count(1, 3, 100)))
def test_processes_write_while_builders_and_upgraders_are_killed(seed, tmp_path):
    rng, context, path = random.Random(seed), multiprocessing.get_context("spawn"), tmp_path / "db"
    started, stop = context.Barrier(3), context.Event()
    writers = [context.Process(target=write_in_process, args=(path, number, started, stop)) for number in (1, 2)]
    with nokv.open(path, shared=True) as db:
        fill(db)
        try:
            for writer in writers:
                writer.start()
            started.wait(60)
            for version in (1, 2):
                for _ in range(3):
                    dying = context.Process(target=declare_and_die, args=(path, version, rng.random() / 500))
                    dying.start()
                    dying.join()
                    assert dying.exitcode in (0, -signal.SIGKILL)
                assert_whole(db, version)
        finally:
            stop.set()
            for writer in writers:
                writer.join()
    assert [writer.exitcode for writer in writers] == [0, 0]
