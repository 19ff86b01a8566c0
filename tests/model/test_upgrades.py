"""Several versions of a program run side by side, and are killed at any step of `declare` and of an upgrade.

Each upgrade multiplies a field by ten, so a record that is converted twice, or not at all, has the wrong amount.
"""

import contextlib
import json
import random
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

import pytest

import nokv
from nokv.api.schema.checking import check_indexes
from nokv.api.schema.driving import finish
from nokv.api.schema.procedures import read_declaration
from tests.counts import count
from tests.model.declared_stores import SHORT_MS, Handles, Killed, disturbed
from tests.support.knobs import drawn_from, knobs
from tests.support.knobs.table import DECLARED, ENGINE, SHARED

KEYS = range(1, 16)


@dataclass
class Account:
    id: int
    amount: int


@dataclass
class NotedAccount(Account):
    notes: list[str] = field(default_factory=list)


def times_ten(fields):
    return {**fields, "amount": 10 * fields["amount"]}


class Program(NamedTuple):
    version: int
    value: type
    indexes: dict[str, str]

    @property
    def scale(self):
        return 10 ** (self.version - 1)

    def declare(self, db):
        upgrade = dict.fromkeys(range(2, self.version + 1), times_ten)
        options = {"indexes": self.indexes, "version": self.version, "upgrade": upgrade}
        return db.declare("accounts", key="id", value=self.value, **options)


PROGRAMS = [
    Program(1, Account, {}),
    Program(1, Account, {"amount": "amount"}),
    Program(1, NotedAccount, {"note": "notes"}),
    Program(2, NotedAccount, {"amount": "amount"}),
    Program(2, Account, {}),  # It can only start after the upgrade, which would otherwise remove the notes.
    Program(3, NotedAccount, {"note": "notes"}),
]


class Row(NamedTuple):
    """An account as version 1 has it."""

    amount: int
    notes: list[str]
    expiry: int | None


class Model:
    def __init__(self, seed, folder):
        self.rng = random.Random(seed)
        self.handles = Handles(self.rng, folder, shared=seed % 2 == 1)
        self.handles.open()
        self.rows = {}
        self.running = []  # each program with its view
        self.newest = 1  # the highest version that has been deployed
        self.depth = 0  # the number of calls of `declare` that are under way

        # The first `declare` adopts records.
        view = self.handles.any().family("accounts", create=True).typed(key=int, value=Account)
        for _ in KEYS:
            self.put(PROGRAMS[0], view)

    def declaration(self):
        return finish(read_declaration(self.handles.any(), "accounts"))

    def start(self):
        """Start a program. Other programs work, and even start, between the steps of its `declare`."""
        rng, before = self.rng, self.declaration()
        programs = [each for each in PROGRAMS if each.version <= (1 if before is None else self.newest)]
        if before is None or before.version == 1 or before.outdated:
            programs = [each for each in programs if each != PROGRAMS[4]]
        program = rng.choice(programs)
        kill_share, calls_left = rng.choice([0, 0.02, 0.1, 0.3]), rng.choice([0, 5, 20])
        depth = self.depth + 1

        def disturb():
            nonlocal calls_left
            if self.depth != depth:
                return
            if rng.random() < kill_share:
                raise Killed
            if calls_left and rng.random() < 0.5:
                calls_left -= 1
                (self.start if depth == 1 and rng.random() < 0.15 else self.call)()

        self.depth += 1
        try:
            with disturbed(disturb):
                self.running = [*self.running[-4:], (program, program.declare(self.handles.any()))]
        except nokv.SchemaMismatch:
            assert self.declaration().version > program.version
        except Killed:
            pass
        finally:
            self.depth -= 1

    def call(self):
        """Let a program do something. It must be refused only once a later version has begun to declare."""
        if self.running:
            program, view = self.rng.choice(self.running)
            way = self.rng.choice([self.put, self.patch, self.write_back, self.delete, self.read, self.read])
            try:
                way(program, view)
            except nokv.SchemaMismatch:
                assert self.declaration().version > program.version

    def record(self, program, key):
        amount, notes, _ = self.rows[key]
        return (
            Account(key, amount * program.scale)
            if program.value is Account
            else NotedAccount(key, amount * program.scale, notes)
        )

    def put(self, program, view):
        key, amount, ttl_ms = self.rng.choice(KEYS), self.rng.randrange(1, 10), self.handles.draw_ttl()
        record = program.value(key, amount * program.scale)
        notes = self.rows[key].notes if key in self.rows else []
        if program.value is NotedAccount:
            notes = record.notes = self.rng.sample(["a", "b", "c"], 2)
        view.put(key, record, ttl_ms=ttl_ms)
        self.rows[key] = Row(amount, notes, self.handles.expiry(ttl_ms))

    def patch(self, program, view):
        if self.rows:
            key, amount = self.rng.choice(sorted(self.rows)), self.rng.randrange(1, 10)
            view.patch(key, amount=amount * program.scale)
            self.rows[key] = self.rows[key]._replace(amount=amount)

    def write_back(self, program, view):
        key = self.rng.choice(KEYS)
        if (record := view.get(key)) is not None:
            view.put(key, record)
            self.rows[key] = self.rows[key]._replace(expiry=None)

    def delete(self, _program, view):
        view.delete(key := self.rng.choice(KEYS))
        self.rows.pop(key, None)

    def read(self, program, view):
        expected = {key: self.record(program, key) for key in sorted(self.rows)}
        key = self.rng.choice(KEYS)
        assert view.get(key) == expected.get(key)
        assert dict(view.scan()) == expected
        if "amount" in program.indexes:
            assert list(view.index("amount").scan()) == sorted(expected.items(), key=lambda pair: pair[1].amount)

    def pass_time(self):
        self.handles.clock.advance_ms(SHORT_MS // 3)
        now_ms = self.handles.clock.time_ms()
        self.rows = {key: row for key, row in self.rows.items() if row.expiry is None or row.expiry > now_ms}

    def restart_all(self):
        self.running = []
        self.handles.close()
        self.handles.open()

    def steps(self, number):
        weights = {self.call: 20, self.start: 6, self.pass_time: 1, self.restart_all: 0.3}
        for step in self.rng.choices(list(weights), list(weights.values()), k=number):
            step()

    def finish(self, program):
        """Start a program without faults, and compare the stored fields and expiries."""
        db = self.handles.any()
        self.read(program, view := program.declare(db))
        assert finish(check_indexes(db, "accounts")) == []
        for key, row in self.rows.items():
            assert json.loads(view.raw.get(view.key_bytes(key))).get("notes", []) == row.notes
            assert view.ttl(key) == (row.expiry and row.expiry - self.handles.clock.time_ms())


@pytest.mark.sample(1)
@pytest.mark.counted
@pytest.mark.parametrize("seed", range(count(6, 100, 5000)))
@drawn_from(DECLARED, ENGINE, SHARED)
def test_each_record_is_converted_once_and_keeps_its_fields(seed, memory_path):
    model = Model(seed, memory_path)
    with contextlib.closing(model.handles):
        model.steps(40)
        model.finish(PROGRAMS[2])
        for model.newest in (2, 3):
            model.steps(model.rng.choice([10, 40]))
        model.finish(PROGRAMS[-1])


def test_an_upgrade_that_loses_the_race_for_a_revision_begins_again(memory_path):
    """The other program is killed with an index to build, in a revision whose number the upgrade had expected."""
    with nokv.open(memory_path) as db:
        PROGRAMS[0].declare(db).put_many({1: Account(1, 7), 2: Account(2, 8)})

        races = [partial(db.declare, "accounts", key="id", value=Account, indexes={"amount": "amount"})]

        def die(_done):
            raise Killed

        def declare_index_first(fields):
            if races:
                with knobs({"api.schema.procedures.STEP_ROWS_MAX": 1}), pytest.raises(Killed):
                    races.pop()(progress=die)
            return times_ten(fields)

        accounts = db.declare("accounts", key="id", value=Account, version=2, upgrade={2: declare_index_first})
        assert accounts.get(1) == Account(1, 70)
