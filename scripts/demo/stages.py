"""The demo: NoKV's main use case, run on real input.

It fills a directory as any program would, promotes and serves it, and expands it to three replicas while a writer keeps
writing. It then moves the leader, kills a store and restarts it, and checks every key on every replica and through the
client. Finally it splits the region and changes a key in each half in one transaction.

Once the writer has started, any process that is killed from outside is restarted and listed in the summary.
"""

import hashlib
import itertools
import shlex
import shutil
import threading
import time
from collections.abc import Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, cast

import nokv
from nokv.admin.core.admin import Admin
from nokv.admin.maintenance.leader import leader_soon
from nokv.admin.maintenance.split import split_region
from nokv.admin.promotion.init import DEFAULT_IDS
from nokv.backup.transfer.digest import ContentDigest
from nokv.env.files import OsFiles
from nokv.env.ownership import read_part
from nokv.env.threads import ShieldedThread
from nokv.errors import Indeterminate, NoKVError, PreconditionFailed
from nokv.local.cluster import LocalCluster
from nokv.local.host import await_ready
from nokv.local.processes import uninterrupted
from nokv.local.promote.run import MigrationRun
from nokv.local.supervisor import Supervisor
from scripts.demo.data import Counts, read_entries

LOAD_BATCH = 200
MISSING = b""  # the ledger's fingerprint of a deleted key
MARK = ".nokv-demo"  # this file shows that a demo has made the folders beside it
WRITER_TIMEOUT_S = 10.0
STAGE_WRITES = 20  # the writes that must be acknowledged between two stages
STAGE_WRITES_S = 60.0  # the time that they may take


def fingerprint(value: bytes) -> bytes:
    return hashlib.blake2b(value, digest_size=16).digest()


class Ledger:
    """The expected contents of the cluster: a fingerprint per key, or several after a write with an unknown outcome."""

    def __init__(self) -> None:
        self.expected: dict[bytes, bytes] = {}
        self.unknown: dict[bytes, set[bytes]] = {}

    def acknowledged(self, key: bytes, value: bytes | None) -> None:
        """Record a write that has certainly happened. A value of None is a delete."""
        self.expected[key] = MISSING if value is None else fingerprint(value)
        self.unknown.pop(key, None)

    def unresolved(self, key: bytes, value: bytes | None) -> None:
        """Record a write that may or may not have happened."""
        options = self.unknown.setdefault(key, {self.expected.get(key, MISSING)})
        options.add(MISSING if value is None else fingerprint(value))

    def allows(self, key: bytes, found: bytes) -> bool:
        """Return True if `found`, a fingerprint or MISSING, is a possible state of `key`."""
        return found in self.unknown.get(key, {self.expected.get(key, MISSING)})


class Writer:
    """A thread that writes through the client until it is stopped.

    It adds new keys, and occasionally overwrites or deletes a promoted key. It sends one write at a time, and records
    it as acknowledged only after the client has returned.
    """

    def __init__(
        self, coordinators: list[str], ledger: Ledger, promoted: list[bytes], *, tls_dir: str | None = None
    ) -> None:
        self.tls_dir = tls_dir
        self.coordinators = coordinators
        self.ledger = ledger
        self.promoted = promoted
        self.acknowledged = 0
        self.failed = 0
        self.unresolved = 0
        self.longest_wait_s = 0.0
        self.crash: BaseException | None = None
        self._stop = threading.Event()
        self._progress = threading.Condition()
        self._thread = ShieldedThread(target=self._run, name="demo-writer")

    def start(self) -> None:
        self._thread.start()

    def halt(self) -> None:
        """Stop the thread and wait for its last write to end."""
        self._stop.set()
        if self._thread.ident is not None:
            self._thread.join()

    def stop(self) -> None:
        """Like `halt`, and raise the exception that ended the thread early, if there was one."""
        self.halt()
        if self.crash is not None:
            raise self.crash

    def wait_for(self, more: int, timeout_s: float) -> None:
        """Wait for `more` further acknowledged writes. This proves that each stage overlaps with writing."""
        with self._progress:
            wanted = self.acknowledged + more
            if not self._progress.wait_for(lambda: self.acknowledged >= wanted or self.crash is not None, timeout_s):
                raise PreconditionFailed(f"no {more} writes were acknowledged within {timeout_s:g} s")
        if self.crash is not None:
            raise self.crash

    def _run(self) -> None:
        try:
            with nokv.connect(self.coordinators, timeout_s=WRITER_TIMEOUT_S, tls_dir=self.tls_dir) as client:
                for key, value in self._writes():
                    if self._stop.is_set():
                        return
                    self._write(client, key, value)
        except BaseException as error:
            with self._progress:
                self.crash = error
                self._progress.notify_all()

    def _writes(self) -> Iterator[tuple[bytes, bytes | None]]:
        """Yield new keys with values of varying size, forever. A value of None is a delete.

        Every 10th step also overwrites a promoted key, and every 50th deletes one. The factors 7 and 13 only spread
        these over the promoted keys.
        """
        for number in itertools.count():
            yield b"demo-writer/%08d" % number, b"value %d " % number * (1 + number % 40)
            if number % 10 == 5 and self.promoted:
                yield self.promoted[number * 7 % len(self.promoted)], b"overwritten by write %d" % number
            if number % 50 == 25 and self.promoted:
                yield self.promoted[number * 13 % len(self.promoted)], None

    def _write(self, client: Any, key: bytes, value: bytes | None) -> None:
        begin = time.monotonic()
        try:
            if value is None:
                client.delete(key)
            else:
                client.put(key, value)
        except Indeterminate:
            self.unresolved += 1
            self.ledger.unresolved(key, value)
        except NoKVError:
            self.failed += 1  # refused: nothing was done
        else:
            self.ledger.acknowledged(key, value)
            with self._progress:
                self.acknowledged += 1
                self.longest_wait_s = max(self.longest_wait_s, time.monotonic() - begin)
                self._progress.notify_all()


def verify_entries(ledger: Ledger, entries: Iterable[tuple[bytes, bytes]]) -> tuple[int, int]:
    """Compare `entries` with the ledger, and return the number of keys and bytes seen.

    Raise PreconditionFailed, naming the first differences, if an entry is missing, wrong or unexpected.
    """
    wrong: list[str] = []
    seen: set[bytes] = set()
    size = 0
    for key, value in entries:
        seen.add(key)
        size += len(key) + len(value)
        if not ledger.allows(key, fingerprint(value)):
            kind = "wrong value" if key in ledger.expected else "should not exist"
            wrong.append(f"{key!r}: {kind}")
    for key in ledger.expected.keys() | ledger.unknown.keys():
        if key not in seen and not ledger.allows(key, MISSING):
            wrong.append(f"{key!r}: missing")
    if wrong:
        raise PreconditionFailed(f"{len(wrong)} of {len(ledger.expected)} keys differ: {'; '.join(wrong[:5])}")
    return len(seen), size


def load(source: Path, workdir: Path, ledger: Ledger) -> dict[str, object]:
    """Fill a standalone directory in batches, as an application would, and return a description of its contents."""
    counts = Counts()
    with nokv.open(str(workdir)) as db:
        batch: list[tuple[bytes, bytes]] = []
        for key, value in read_entries(source, counts):
            ledger.acknowledged(key, value)
            batch.append((key, value))
            if len(batch) == LOAD_BATCH:
                db.put_many(batch)
                batch.clear()
        db.put_many(batch)
        db.flush()
        keys, size = verify_entries(ledger, db.scan())
    return {
        "source": str(source),
        "files": counts.files,
        "keys": keys,
        "bytes": size,
        "chunked_files": counts.chunked,
        "unreadable_files": counts.unreadable,
        "not_regular_files": counts.not_regular,
    }


async def demo(admin: Admin, source: Path, job: MigrationRun) -> None:
    """Run all stages of the demo. The cluster keeps running until the caller calls `job.stop`."""
    ledger = Ledger()
    summary = job.summary
    with summary.stage("load", f"fill a standalone directory from {source}") as details:
        details.update(load(source, job.workdir, ledger))
        summary.facts["source"] = cast(str, details.pop("source"))
        for name, value in details.items():
            summary.detail(f"{name.replace('_', ' '):<18} {value}")
    async with job.serving(admin):
        await _beside_a_writer(job, ledger)
        job.finish()


async def _beside_a_writer(job: MigrationRun, ledger: Ledger) -> None:
    summary = job.summary
    writer = Writer(job.running.coordinator_addresses, ledger, sorted(ledger.expected))
    try:
        writer.start()
        with job.supervised() as supervisor:
            await _more_writes(job, writer)
            await job.expand()
            await _more_writes(job, writer)
            await job.transfer(store_id=2)
            await _more_writes(job, writer)
            with summary.stage("kill", "kill -9 the store that leads, bring it back, while writing goes on") as details:
                await _kill_and_restart(job, supervisor, writer, details)
            with summary.stage("write", "stop the writer") as details:
                writer.stop()
                details.update(
                    acknowledged=writer.acknowledged,
                    refused=writer.failed,
                    unresolved=writer.unresolved,
                    longest_wait_s=round(writer.longest_wait_s, 3),
                )
            await job.verify(also=lambda details: _verify_client(job, ledger, details))
            with summary.stage("split", "make two regions, and change both in one transaction") as details:
                await _split_and_change(job, ledger, details)
    finally:
        with uninterrupted():
            writer.halt()


async def _more_writes(job: MigrationRun, writer: Writer) -> None:
    await job.admin.offload(partial(writer.wait_for, STAGE_WRITES, STAGE_WRITES_S))


async def _kill_and_restart(
    job: MigrationRun, supervisor: Supervisor, writer: Writer, details: dict[str, object]
) -> None:
    async def leading_store() -> str:
        status = await leader_soon(job.admin, job.running.get("store-1").address, DEFAULT_IDS.region_id)
        return f"store-{status.leader_store_id}"

    details["killed"] = name = await job.retrying(leading_store)
    supervisor.kill(name)
    job.summary.detail(f"{name} is gone; waiting for the others to elect and carry on")
    await _more_writes(job, writer)
    job.summary.detail("writes go on; starting it again")
    supervisor.start(name)
    await job.retrying(lambda: await_ready(job.admin, job.running, [name]))
    await _more_writes(job, writer)


def _verify_client(job: MigrationRun, ledger: Ledger, details: dict[str, object]) -> None:
    """Check each entry that the client reads against the ledger, and their number and size against the replicas."""
    seen = ContentDigest()
    with nokv.connect(job.running.coordinator_addresses, timeout_s=30.0) as client:
        keys, size = verify_entries(ledger, seen.through(client.scan()))
    job.summary.facts["client_digest"] = seen.digest
    for name, replica in job.summary.facts["digests"].items():
        if (replica["keys"], replica["bytes"]) != (keys, size):
            raise PreconditionFailed(f"{name} holds {replica['keys']} keys, the client reads {keys}: they differ")
    details.update(keys=keys, bytes=size, unresolved=len(ledger.unknown))


async def _split_and_change(job: MigrationRun, ledger: Ledger, details: dict[str, object]) -> None:
    """Split the region, and swap the values of the first and last key, which are now in different regions."""
    coordinators = job.running.coordinator_addresses
    split = await job.retrying(lambda: split_region(job.admin, b""))
    details.update(regions=", ".join(str(split[name]["id"]) for name in ("region", "child")))

    def exchange() -> None:
        with nokv.connect(coordinators, timeout_s=30.0) as client:
            swap_across(client, split["split_key"], ledger)
            verify_entries(ledger, client.scan())

    await job.retrying(partial(job.admin.offload, exchange))


def swap_across(client: Any, border: bytes, ledger: Ledger) -> None:
    """Swap the values of the first key below `border` and the last key from it on, in one transaction.

    A split by size counts deleted values too, so one side may have no key. That side gets a new one.
    """
    first_key, first_value = next(iter(client.scan(end=border, limit=1)), (b"\0", b""))
    last_key, last_value = next(iter(client.scan(start=border, reverse=True, limit=1)), (border, b""))
    swapped = [(first_key, last_value), (last_key, first_value)]
    with client.transaction() as txn:
        txn.put_many(swapped)
    for key, value in swapped:
        ledger.acknowledged(key, value)


def clear(base: Path) -> None:
    """Remove an earlier demo from `base`. Refuse if its cluster is running or if `base` holds other files."""
    directory = base / "cluster"
    records = LocalCluster.load(directory).records if (directory / "cluster.json").exists() else []
    if any(record.is_running for record in records):
        hint = f"nokv cluster down --db {shlex.quote(str(directory))}"
        raise PreconditionFailed(f"the demo's cluster in {base} still runs", hint=hint)
    names = {entry.name for entry in base.iterdir()} if base.exists() else set()
    has_mark = read_part(OsFiles(), str(base / MARK), 0, 1) == b""  # The mark is an empty file.
    others = names - {"data", "cluster", MARK} if has_mark else names
    if others:
        raise PreconditionFailed(
            f"{base} holds something else: {', '.join(sorted(others))}", hint="choose another --dir"
        )
    for name in names - {MARK}:
        shutil.rmtree(base / name)
    base.mkdir(parents=True, exist_ok=True)
    (base / MARK).touch()
