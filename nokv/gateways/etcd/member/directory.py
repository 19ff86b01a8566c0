"""A member's directory: one engine database, whose WAL also holds the Raft log (docs/internals/formats/etcd_store.md).

The rows of an entry are written in one batch with the applied index, without being logged a second time. After a crash
the engine has the state of its last flush, and the Raft log has the rest.

An entry that changes very many keys is written in parts, and a flush may make only some of them durable. The first part
therefore marks the rows as unfinished, and the next start rolls back all changes after the stored revision.
"""

import shlex
from collections.abc import Iterator
from contextlib import closing, contextmanager

import nokv
from nokv._ext.cluster.etcdrows import fill_batch, rows_bytes
from nokv.cluster.multiraft.membership.decide import node_of
from nokv.cluster.multiraft.membership.directory import HOME_FILE, INCARNATIONS_FILE, MEMBER_FILE
from nokv.cluster.multiraft.raftlog import GroupLog, RaftLog
from nokv.cluster.raft.confchange import decode_conf_change, next_conf_state
from nokv.cluster.raft.types import NO_LIMIT, ConfState, EntryKind
from nokv.engine import server_api
from nokv.engine.directory.checks import typed_os_errors
from nokv.engine.directory.contents import holds_database, refuse_foreign_files, refuse_other_store
from nokv.engine.directory.mode import CLUSTER, STANDALONE, ModeRecord, read_mode, write_mode
from nokv.engine.options import Options
from nokv.engine.sst.external import write_external
from nokv.env.files import OsFiles
from nokv.env.ownership import PARTIAL
from nokv.env.ports import Executor, Files
from nokv.errors import ModeError, NotFound, PreconditionFailed
from nokv.gateways.etcd.core.commands import FORMAT, Op, Proposal, decode
from nokv.gateways.etcd.core.dump import Dump, dump_of, load
from nokv.gateways.etcd.core.keyspace import POSITION, Keyspace
from nokv.gateways.etcd.core.machine import APPLIED_ROW, Applied, Machine, Parsers
from nokv.gateways.etcd.core.members import Roster
from nokv.gateways.etcd.core.rows import Rows
from nokv.gateways.etcd.core.steps import Steps, advance
from nokv.gateways.etcd.files import restored
from nokv.gateways.etcd.files.snapshot import read_snapshot
from nokv.pb import etcd_pb2 as pb

ROLE = "etcd"
GROUP_ID = 1
BATCH_BYTES_MAX = 128 << 20
PARSERS: Parsers = {
    Op.PUT: pb.PutRequest.FromString,
    Op.DELETE: pb.DeleteRangeRequest.FromString,
    Op.TXN: pb.TxnRequest.FromString,
}
SHARED_ROWS = [("plain", b"a", b"z")]
"""The rows that a snapshot transfers. Later rows are local to this directory."""
_INSTALLING_ROW = b"zinstalling"
"""Holds the index of the last snapshot whose installation has begun."""
_IMPORTED_ROW = b"zimported"
"""Marks a finished import. It holds the fingerprint of the restored folder, or nothing for an imported file."""
_UNFINISHED = b"\2"
"""The format byte of `mapplied` while an entry is partly written."""
_WRITTEN_LAST = b"lm"
"""The prefixes of lease and metadata rows. They cannot be rolled back, so they wait for an entry's last part."""
_IDENTITY_FILES = INCARNATIONS_FILE, MEMBER_FILE, HOME_FILE
REPLAY_SLICE_COST = 2000
"""At a start, a long entry is written in parts of this cost (`core/steps.py`), which bounds the memory."""
_DEFAULT_FAMILY_ID = 0
_NO_MEMBER = 0  # the member id of an imported directory until its first start


def _has_folder_of_etcd(workdir: str, files: Files) -> bool:
    return any(files.exists(f"{workdir}/member/{name}") for name in ("snap", "wal"))


def _directory_of_etcd(workdir: str) -> PreconditionFailed:
    """Return the error for a directory on which etcd itself has run."""
    stored = shlex.quote(f"{workdir}/{restored.DATABASE}")
    return PreconditionFailed(
        f"{workdir} is a data directory of etcd, which has to be imported; nothing in it was changed",
        hint="while etcd runs: etcdctl snapshot save FILE, then nokv etcd import FILE --data-dir NEW. "
        f"After a clean stop: nokv etcd import {stored} --skip-hash-check --data-dir NEW",
    )


def import_restored(workdir: str) -> None:
    """Import what `etcdutl snapshot restore` has put into the directory, unless a member has started there.

    The restored files stay as they are. Raises PreconditionFailed if etcd itself has run on them.
    """
    files = OsFiles()
    if not _has_folder_of_etcd(workdir, files) or read_mode(workdir, files).store_id != _NO_MEMBER:
        return
    if not restored.restored_members(workdir):
        raise _directory_of_etcd(workdir)
    with open(path := f"{workdir}/{restored.DATABASE}", "rb") as file:
        _load(workdir, read_snapshot(file, path, check_hash=False), restored.fingerprint(workdir))


def _open_database(workdir: str, node_id: int, files: Files, executor: Executor | None, options: Options) -> nokv.DB:
    """Open a member's database. Claim a directory that is unused, and refuse one that belongs to something else.

    `node_id` is _NO_MEMBER for an import."""
    files.makedirs(workdir)
    record = read_mode(workdir, files)
    if record.mode == STANDALONE:  # Installers keep their own files in the directory, so only stores are refused.
        if holds_database(files, workdir):
            raise PreconditionFailed(f"{workdir} holds a database that is not a member's", hint="use another directory")
        if not _has_folder_of_etcd(workdir, files):
            refuse_other_store(files, workdir)
        elif node_id != _NO_MEMBER:
            raise _directory_of_etcd(workdir)
        refuse_foreign_files(files, workdir)
        write_mode(workdir, ModeRecord(CLUSTER, node_id, role=ROLE), files)
    elif record.role != ROLE:
        raise ModeError(f"{workdir} belongs to a {record.role}, not to nokv etcd", mode=record.mode)
    elif record.store_id not in (node_id, _NO_MEMBER):  # Any member may take imported data.
        hint = f"use --node-id {record.store_id}, or another directory" if node_id else "use a new directory"
        raise PreconditionFailed(f"{workdir} belongs to member {record.store_id}", hint=hint)

    # As a retainer, Raft keeps the engine from freeing the log segments that it still needs.
    options = {"compression": "lz4", **options, "wal_retainers": ("raft",)}  # point reads are slower with zstd
    return nokv.open(workdir, mode="cluster", files=files, executor=executor, **options)


def _as_finished(applied_row: bytes) -> bytes:
    """Return the row of the applied index without the mark of an unfinished entry."""
    return bytes([FORMAT]) + applied_row[1:] if applied_row.startswith(_UNFINISHED) else applied_row


def _write_rows(db: nokv.DB, rows: dict[bytes, bytes | None], files: Files) -> None:
    """Write rows atomically, without logging them. A value of None deletes its row."""
    if rows_bytes(rows) > BATCH_BYTES_MAX:
        # A few large entries can exceed the engine's batch limit. Ingesting a table is also atomic, and has no limit.
        path = f"{db.path}/{PARTIAL}large-batch"
        entries = [(_DEFAULT_FAMILY_ID, key, value) for key, value in sorted(rows.items())]
        write_external(files, path, entries, families=db.families())
        db.ingest_sst([path])
        files.remove(path)
        return
    batch = nokv.WriteBatch()
    fill_batch(batch, rows)
    db.write(batch, log=False)


class Directory:
    """An open member directory. Its `machine` has applied all entries that the log knows to be committed."""

    def __init__(self, workdir: str, node_id: int, files: Files, executor: Executor | None, options: Options) -> None:
        self._files = files
        with typed_os_errors(workdir, "opened"):
            self.db = _open_database(workdir, node_id, files, executor, options)
        try:
            if read_mode(workdir, files).store_id == _NO_MEMBER:  # The first member to start claims imported data.
                if self.db.get(_IMPORTED_ROW) is None:
                    raise PreconditionFailed(f"the import into {workdir} did not finish", hint="run it again")
                write_mode(workdir, ModeRecord(CLUSTER, node_id, role=ROLE), files)
            self.raftlog = RaftLog.open(server_api.wal_of(self.db))
            self._undo_unfinished()
            self.machine = Machine(self.db, PARSERS)
            self.keyspace = self.machine.keyspace
            """The keyspace for readers: the machine's own, or a snapshot while an entry is partly written."""
            self._before: nokv.Snapshot | None = None  # the rows before the entry that is partly written, if any
            if self.has_log:
                self._replay(node_id)
        except BaseException:
            self.db.close()
            raise

    def close(self) -> None:
        self.db.close()

    def refuse_ignored_restore(self) -> None:
        """Raise PreconditionFailed if the directory also holds data of etcd, other than what it has imported."""
        workdir = self.db.path
        if _has_folder_of_etcd(workdir, self._files) and self.db.get(_IMPORTED_ROW) != restored.fingerprint(workdir):
            raise PreconditionFailed(
                f"{workdir} holds the data of a member, and other data of etcd in its folder member",
                hint="to start from that folder, move it into an empty directory; otherwise move it away",
            )

    def leave_cluster(self, node_id: int) -> None:
        """Apply the whole log, and forget it and the cluster. The member can then found a new one with its data.

        Its uncommitted entries count, because they may have been acknowledged. An interrupted call can be repeated.
        """
        # 1. Make the data durable without the log, and then remove the log.
        if self.has_log:
            self._replay(node_id, whole=True)
            self.db.flush()
            self.raftlog.remove(GROUP_ID)

        # 2. Remove the member's identity.
        for path in filter(self._files.exists, (f"{self.db.path}/{name}" for name in _IDENTITY_FILES)):
            self._files.remove(path)
            self._files.sync_dir(path.rpartition("/")[0])

        # 3. Forget the cluster.
        self.machine.roster, self.machine.applied = Roster(), Applied()
        self.machine.save_roster()
        self.machine.rows.pending[_INSTALLING_ROW] = None
        self.write()
        self.db.flush()

    @property
    def has_log(self) -> bool:
        return self.raftlog.has_group(GROUP_ID)

    @property
    def log(self) -> GroupLog:
        return self.raftlog.group(GROUP_ID)

    def _undo_unfinished(self) -> None:
        """Roll back the parts of an entry that a crash has left. The replay then applies it from its beginning."""
        row = self.db.get(APPLIED_ROW)
        if row is None or not row.startswith(_UNFINISHED):
            return
        keyspace = Keyspace(Rows(self.db))
        with closing(self.db.snapshot()) as snapshot:
            # These are the records of all changes after the stored revision, newest first.
            changes = iter(snapshot.scan(b"r" + POSITION.pack(keyspace.revision + 1, 0), b"s", reverse=True))
            while keyspace.undo(changes):
                _write_rows(self.db, keyspace.rows.take(), self._files)
        # The mark goes last, so that a crash in between makes the next start continue.
        _write_rows(self.db, {APPLIED_ROW: _as_finished(row)}, self._files)

    def _replay(self, node_id: int, *, whole: bool = False) -> None:
        """Apply the committed entries of the log or, with `whole`, all of them.

        A power loss may set the commit index back, but everything in a sole voter's log counts as committed.
        """
        log, machine, applied = self.log, self.machine, self.machine.applied
        # A crash may have come between the installation of a snapshot and the update of the log.
        installed = self.db.get(_INSTALLING_ROW) == applied.index.to_bytes(8)
        log.recover_applied(applied.index, applied.term, applied.membership, from_snapshot=installed)
        self.raftlog.sync()  # A flush must not make rows durable before their entries are.

        for entry in log.entries(applied.index + 1, log.last_index() + 1, NO_LIMIT):
            is_due = whole or entry.index <= log.hard_state.commit
            # An uncommitted entry is applied only if this member is the sole voter.
            if not is_due and [*map(node_of, applied.membership.voters)] != [node_id]:
                break
            machine.advance(entry.index, entry.term)
            if entry.kind is not EntryKind.NORMAL:
                change = decode_conf_change(entry.kind, entry.data).as_v2()
                applied.membership = next_conf_state(applied.membership, change)
            elif entry.data:
                steps = self._replaying(decode(entry.data, Proposal))
                while advance(steps, REPLAY_SLICE_COST) is None:
                    self.write_part()
            machine.keyspace.events.clear()  # There are no watchers yet.
            self.write()

        # Tell the log how far the machine has come.
        log.recover_applied(applied.index, applied.term, applied.membership, from_snapshot=False)
        log.set_conf_state(applied.membership)

    def _replaying(self, proposal: Proposal) -> Steps[bool]:
        """Apply a proposal, and return True, because `advance` returns None only for work that has not finished."""
        yield from self.machine.apply_in_steps(proposal, answers=False)
        return True

    def write(self) -> None:
        """Write the machine's changed rows to the engine. The machine must be between two entries."""
        _write_rows(self.db, self.machine.take_rows(), self._files)
        self.keyspace = self.machine.keyspace
        self._before = None

    def write_part(self) -> None:
        """Write the changes of an unfinished entry. Readers do not see them until `write` is called."""
        rows = self.machine.rows.take_except(_WRITTEN_LAST)
        if self._before is None:  # This is the entry's first part.
            self._before = self.db.snapshot()
            self.keyspace = self.machine.keyspace.as_saved(self._before)
            rows[APPLIED_ROW] = _UNFINISHED + self.machine.applied_row[1:]
        _write_rows(self.db, rows, self._files)

    def snapshot(self) -> nokv.Snapshot:
        """Return a snapshot as of the last finished entry. It may be shared, so do not close it."""
        return self._before if self._before is not None else self.db.snapshot()

    def flushed_index(self) -> int:
        """Return the applied index that would survive a crash."""
        row = server_api.flushed_get(self.db, _DEFAULT_FAMILY_ID, APPLIED_ROW)
        return decode(_as_finished(row), Applied).index if row else 0

    def begin_log(self, founders: tuple[int, ...]) -> None:
        """Start the log of a new cluster or, without `founders`, an empty log that waits for a snapshot.

        A founder's log starts after entry 1, so every later member receives a snapshot, which includes any imported
        data.
        """
        start = 1 if founders else 0  # both the index and the term of the entry after which the log starts
        self.machine.applied = Applied(start, start, ConfState(voters=founders))
        self.write()
        self.db.flush()
        self.log.initialise(start, start, self.machine.applied.membership)

    def expect_snapshot(self, index: int) -> None:
        """Record that snapshot `index` is being installed, so that a restart can finish updating the log."""
        batch = nokv.WriteBatch()
        batch.put(_INSTALLING_ROW, index.to_bytes(8))
        self.db.write(batch, log=False)

    def install(self, groups: list[list[str]]) -> None:
        """Atomically and durably replace the state with these tables. This also replaces `machine`."""
        self.db.ingest_sst([group for group in groups if group])
        self.machine = Machine(self.db, PARSERS)
        self.keyspace = self.machine.keyspace

    @contextmanager
    def dump(self) -> Iterator[Dump]:
        """Provide a dump of the current state, which any thread may read."""
        yield dump_of(Machine(self.snapshot(), PARSERS))


def load_directory(workdir: str, dump: Dump) -> None:
    """Create a directory from `dump`, with which any member can found a new cluster. Safe to repeat if interrupted."""
    if _has_folder_of_etcd(workdir, OsFiles()):
        raise _directory_of_etcd(workdir)
    _load(workdir, dump, source=b"")


def _load(workdir: str, dump: Dump, source: bytes) -> None:
    """Import `dump`. `source` is the fingerprint of the restored folder that it comes from, or empty."""
    files = OsFiles()
    with _open_database(workdir, _NO_MEMBER, files, executor=None, options={}) as db:
        if source and db.get(_IMPORTED_ROW) == source:  # This very folder has been imported already.
            return
        if db.get(_IMPORTED_ROW) is not None:
            raise PreconditionFailed(f"{workdir} holds imported data already", hint="use a new directory")
        if any(db.scan(limit=1)):  # An interrupted import has left these rows.
            db.clear()

        # The mark of a finished import is written last.
        machine = Machine(db, PARSERS)
        for _ in load(machine, dump):
            _write_rows(db, machine.take_rows(), files)
        machine.rows.pending[_IMPORTED_ROW] = source
        _write_rows(db, machine.take_rows(), files)
        db.flush()


@contextmanager
def dump_directory(workdir: str) -> Iterator[Dump]:
    """Provide a dump of a stopped member. Raises Locked if the member is running."""
    files = OsFiles()
    record = read_mode(workdir, files)
    if record.role != ROLE:
        raise NotFound(f"{workdir} is not a directory of nokv etcd", hint="check the path")
    opened = Directory(workdir, record.store_id, files, executor=None, options={})
    with closing(opened) as directory, directory.dump() as dump:
        yield dump
