"""Small experiments with a handle, for the table of differences in docs/reference/client.md.

Each begins with the keys a and b. `SAME` must end alike in a directory and on a cluster. `DIFFERENT` has, for each row
of the table, the experiments that show it, with the outcome in a directory and that on a cluster.
"""

import os
import pickle
from datetime import timedelta
from unittest import mock

import nokv
from nokv import Closed, Conflict, Forked, NotFound, NotSupported, UsageError
from tests.support.another_writer import as_another_writer
from tests.support.waiting import until


def outcome(experiment, db):
    """Return the result of an experiment, or the class of its error."""
    db.clear()
    db.put_many({b"a": b"1", b"b": b"2"})
    try:
        return experiment(db)
    except (nokv.NoKVError, TypeError, AttributeError) as error:
        return type(error)


def racing(read, others, written, isolation=None):
    """A transaction reads one key and writes one, and in between another writer gives the key a these values."""

    def experiment(db):
        with db.transaction(isolation=isolation) as txn:
            txn.get(read)
            with txn.outside():
                for value in others:
                    db.put(b"a", value)
            if written:
                txn.put(written, b"")

    return experiment


def listing_keys(changed):
    """A transaction scans all keys without their values, and another writer puts a key before it commits."""

    def experiment(db):
        with db.transaction() as txn:
            list(txn.scan(values=False))
            with txn.outside():
                db.put(changed, b"changed")
            txn.put(b"z", b"")

    return experiment


def attempts_of_a_reader(db):
    attempts = []

    def read(txn):
        attempts.append(txn.get(b"a"))
        as_another_writer(db.put, b"a", b"changed")
        return txn.get(b"b")

    db.run(read)
    return len(attempts)


def outlived(db):
    db.put(b"lease", b"", ttl=timedelta(seconds=1))
    with db.transaction() as txn:
        if txn.get(b"lease") is None:  # the machine has stalled
            txn.rollback()
            return outlived(db)
        until(lambda: b"lease" not in db)
        txn.put(b"other", b"")
    return None


def after_drop(use):
    def experiment(db):
        family = db.family("dropped", create=True)
        family.put(b"a", b"1")
        with db.snapshot() as snapshot, db.transaction() as txn:
            seen = snapshot.family("dropped")
            with txn.outside():
                db.drop_family("dropped")
            return use(family, seen, txn)

    return experiment


def after_fork(make, use):
    def experiment(db):
        reading, writing = os.pipe()
        with make(db) as made, open(reading, "rb") as answer:
            if not (child := os.fork()):
                try:
                    os.write(writing, pickle.dumps(use(made)))
                except nokv.NoKVError as error:
                    os.write(writing, pickle.dumps(type(error)))
                finally:
                    os._exit(0)
            os.close(writing)
            os.waitpid(child, 0)
            return pickle.load(answer)  # noqa: S301

    return experiment


def after_close(make, use):
    def experiment(db):
        with nokv.connect(getattr(db, "path", None) or db.coordinators, shared=True, timeout_s=60) as other:
            made = make(other)
        return use(made)

    return experiment


def changes_of_a_batch(db):
    with db.watch() as changes:
        with db.write_batch() as batch:
            for key in (b"z", b"c", b"z"):
                batch.put(key, b"")
        found = list(iter(changes.poll, None))
    return b"".join(change.key for change in found), len({change.sequence for change in found})


def polled(db, **options):
    with db.watch(**options) as changes:
        return changes.poll()


def in_batch(use):
    def experiment(db):
        with db.write_batch() as batch:
            return use(batch)

    return experiment


def beyond_the_limit_of_keys(db):
    """The real limit would take a directory too long."""
    with mock.patch("nokv.client.arguments.TRANSACTION_KEYS_MAX", 19_999), db.transaction() as txn:
        txn.put_many({b"x%d" % number: b"" for number in range(20_000)})


def reserved_name(db):
    found = db.family("lock", create=True).id < 16
    if not found:
        db.drop_family("lock")
    return found


SAME = [
    lambda db: polled(db, after=1 << 63),
    lambda db: (db.put(b"", b"x"), db.put(b"\xff" * 30, b"y"), list(db.scan())),
    lambda db: db.put(bytes(58_232), b""),
    lambda db: db.put(b"a", b"", expect=0),
    lambda db: db.put(b"a", b"", ttl_ms=1 << 62),
    lambda db: db.put("a", b""),
    lambda db: list(db.scan(b"b", b"a")),
    lambda db: list(db.scan(limit=-1)),
    lambda db: db.delete_range(b"b", b"a"),
    lambda db: (db == {b"a": b"1", b"b": b"2"}, db.refresh(), db.flush(), db.sync(), db.compact()),
    lambda db: db.family("plain").get(b"a"),
    lambda db: db.family("x" * 256, create=True),
    lambda db: db.family("missing"),
    lambda db: db.watch(family="missing"),
    lambda db: db.transaction().get(b"a", family=99),
    lambda db: pickle.dumps(db.transaction()),
    lambda db: pickle.loads(pickle.dumps(db.typed(key=str, value=str)))["a"],  # noqa: S301
    racing(b"a", [b"2"], b"a"),
    racing(b"a", [b"2"], b"z"),
    racing(b"a", [b"2"], None),
    racing(b"b", [b"2"], b"a"),
    listing_keys(b"new"),
    after_drop(lambda family, _seen, _txn: family.get(b"a")),
    after_drop(lambda family, _seen, _txn: family.put(b"a", b"")),
    after_drop(lambda family, _seen, txn: txn.put(b"a", b"", family=family)),
    after_drop(lambda _family, seen, _txn: seen.get(b"a")),
    after_fork(lambda db: db.watch(), lambda changes: changes.poll()),
    after_close(lambda db: db, lambda db: db.get(b"a")),
    after_close(lambda db: db.snapshot(), lambda snapshot: snapshot.get(b"a")),
    after_close(lambda db: db.iterator(), lambda cursor: cursor.seek_first()),
    after_close(lambda db: db.watch(), lambda changes: changes.poll()),
]

DIFFERENT = {
    "a write that returned": [(lambda db: db.durability, "interval", "sync")],
    "a call": [
        (lambda db: db.get(b"a", timeout_s=30), TypeError, b"1"),
        (lambda db: db.get(b"a", read="follower"), TypeError, b"1"),
    ],
    "longest key": [
        (lambda db: db.put(bytes(58_233), b""), None, UsageError),
        (lambda db: db.get(bytes(70_000)), None, UsageError),
        (lambda db: db.count(bytes(70_000)), 2, UsageError),
    ],
    "largest transaction, batch or atomic `put_many`": [(beyond_the_limit_of_keys, None, UsageError)],
    "a key that a transaction has read is written again with the same value": [
        (racing(b"a", [b"2", b"1"], b"z"), Conflict, None)
    ],
    "a value changes in a range that a transaction has only counted, or scanned for keys": [
        (listing_keys(b"a"), Conflict, None)
    ],
    "a key expires after a transaction has read it": [(outlived, None, Conflict)],
    "a key changes between two reads of `run`": [(attempts_of_a_reader, 1, 2)],
    '`isolation="snapshot"`': [
        (racing(b"a", [b"2"], b"z", "snapshot"), Conflict, None),
        (racing(b"b", [b"2"], b"a", "snapshot"), None, Conflict),
    ],
    "the changes of one write": [(changes_of_a_batch, (b"zcz", 3), (b"cz", 1))],
    "families": [
        (reserved_name, True, False),
        (lambda db: db.family("plain") is db.family("plain"), True, False),
        (after_drop(lambda family, _seen, txn: txn.get(b"a", family=family)), NotFound, b"1"),
    ],
    "`write_batch` gives": [(in_batch(lambda batch: batch.get(b"a")), AttributeError, b"1")],
    "transactions, snapshots, scans and iterators in the child of a fork": [
        (after_fork(lambda db: db.transaction(), lambda txn: txn.get(b"a")), b"1", Forked),
        (after_fork(lambda db: db.snapshot(), lambda snapshot: snapshot.get(b"a")), b"1", Forked),
        (after_fork(lambda db: db.scan(), next), (b"a", b"1"), Forked),
        (after_fork(lambda db: db.iterator(), lambda cursor: cursor.seek_first()), True, Forked),
    ],
    "after `close`": [
        (after_close(lambda db: db.scan(), next), Closed, (b"a", b"1")),
        (after_close(lambda db: db, lambda db: "attempts" in db.stats()), Closed, True),
        (after_close(lambda db: db, lambda db: db.__enter__() is db), Closed, True),
    ],
    "`stats()`, `mode`": [(lambda db: ("lsm" in db.stats(), db.mode), (True, "standalone"), (False, "cluster"))],
    "`verify`, `check`, `checkpoint`, `export_sst`, `ingest_sst`": [
        (lambda db: not db.verify().damaged, True, NotSupported)
    ],
    "the class of a handle": [(lambda db: isinstance(db, nokv.DB), True, False)],
    # This comes last, because it causes a flush, across which a directory compares values too.
    "longest value": [(lambda db: db.put(b"a", bytes((8 << 20) + 1), ttl_ms=1 << 30), None, UsageError)],
}
