"""`nokv redis import` and `nokv redis export`: copy data from Redis and back.

Both directions use Redis's RDB format (`nokv.gateways.redis.rdb`). An import reads its source twice. The first pass
checks all of it, so that a damaged or unsupported file changes nothing. The second stores the keys in many small
transactions, because the data may be larger than memory. A running Redis is copied as its replicas copy it.

An export reads one snapshot. It writes the keys as a file, or sends them to a running Redis with RESTORE.
"""

import asyncio
import gzip
import os
import re
import tempfile
import time
import zlib
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, suppress
from functools import partial
from typing import IO, Any

import click

from nokv.backup.opening import open_directory, require_readable
from nokv.backup.transfer.destination import check_format, writing
from nokv.cli.commands.data.importing.sources import reading
from nokv.cli.commands.servers.redis import open_database
from nokv.cli.confirm import ask_name, confirm_option, dry_run_option, name_of
from nokv.cli.output import counted, emit, note, output_option
from nokv.cli.progress import ProgressLine
from nokv.cli.target import Target, database_options
from nokv.engine.directory.privacy import is_private
from nokv.errors import Corruption, Locked, NotSupported, PreconditionFailed, UsageError
from nokv.gateways.redis.core.call import Call
from nokv.gateways.redis.rdb import loading
from nokv.gateways.redis.rdb.dumping import has_expiring_fields, key_count, stored_keys
from nokv.gateways.redis.rdb.keys import Key
from nokv.gateways.redis.rdb.reader import PIECE_BYTES, RdbReader
from nokv.gateways.redis.rdb.remote import Remote
from nokv.gateways.redis.rdb.writer import DISPUTED_BYTES, write_rdb
from nokv.gateways.redis.server.cluster import ClusterDatabase
from nokv.gateways.redis.server.database import Database, DirectoryDatabase
from nokv.gateways.redis.server.quota import read_usage
from nokv.gateways.redis.storage.layout import STREAM, TYPE_NAMES
from nokv.gateways.redis.storage.sizes import Quota
from nokv.gateways.redis.storage.stream import show
from nokv.server.directory import gateway_directory

SILENCE_S = 60.0
"""Timeout for each reply of a running Redis."""
NEARLY_FULL = 0.9
"""An import or an export warns if it fills its target beyond this share of `maxmemory`."""
ETCD_UNIT_BYTES = 16 << 10
"""A transaction of etcd has at most 128 operations, so an import into etcd takes smaller units."""
GZIP_MAGIC = b"\x1f\x8b"


@click.command("import")
@click.argument("file", required=False, type=click.Path(allow_dash=True))
@click.option("--from", "url", metavar="redis://HOST:PORT", help="Copy a running Redis.  [password: REDISCLI_AUTH]")
@click.option("--skip-unsupported", is_flag=True, help="Leave out what cannot be stored, such as keys of modules.")
@click.option("--base-only", is_flag=True, help="Import the base of an append-only log, without the later writes.")
@click.option("--scratch", type=click.Path(), help="Directory for the temporary copy of --from or a pipe.")
@dry_run_option
@confirm_option
@output_option
@database_options
def import_(
    target: Target,
    file: str | None,
    url: str | None,
    skip_unsupported: bool,
    base_only: bool,
    scratch: str | None,
    dry_run: bool,
    confirm: str,
    output: str,
) -> None:
    """Import an RDB file of Redis or Valkey, or all data of a running server.

    The data is checked before anything is written. Imported keys replace those of the same name.

    \b
    Example:
      nokv redis import dump.rdb --db data
      nokv redis import --from redis://127.0.0.1:6379 --db 127.0.0.1:2379
    """
    remote = _remote(file, url, "--from")
    with ExitStack() as opened:
        source = _Source(opened, file or "", remote, scratch)
        line = opened.enter_context(ProgressLine())
        now_ms = time.time_ns() // 1_000_000  # Both passes must agree on which keys have expired.

        # 1. Check the whole source.
        reader = source.reader()
        survey = loading.survey(source.with_progress(reader, "checked", line), now_ms)
        if reader.is_log_base and not base_only:
            raise PreconditionFailed(
                f"nothing was imported, because {source.name} is the base of an append-only log, "
                "and lacks all later writes",
                hint="let Redis load the log, and import from there with --from; --base-only accepts the loss",
            )
        left_out = _left_out(survey, reader.function_libraries)
        if left_out and not skip_unsupported:
            raise NotSupported(
                f"nothing was imported, because {source.name} holds {'; '.join(left_out)}",
                hint="--skip-unsupported imports the rest",
            )

        # 2. Read it again, and store it.
        if not dry_run:
            is_etcd = any(re.match(r"etcds?://", address) for address in target.coordinators)
            unit_bytes = ETCD_UNIT_BYTES if is_etcd else loading.UNIT_BYTES
            units = loading.units(source.with_progress(source.reader(), "imported", line), survey, now_ms, unit_bytes)
            _load(target, units, confirm)
    payload = {**_counts(survey.types), "expired": survey.expired, "left_out": left_out, "dry_run": dry_run}
    emit("redis-import", payload, output, partial(_summary, "would import" if dry_run else "imported"))


@click.command()
@click.argument("file", required=False, type=click.Path(allow_dash=True))
@click.option("--to", "url", metavar="redis://HOST:PORT", help="Send to a running Redis.  [password: REDISCLI_AUTH]")
@click.option("--force", is_flag=True, help="Overwrite the file, or keys of the same name in a Redis that has keys.")
@output_option
@database_options
def export(target: Target, file: str | None, url: str | None, force: bool, output: str) -> None:
    """Write a snapshot of the Redis data as an RDB file, or send it to a running Redis.

    Redis 7.0 or later and Valkey can load it. Gateways may keep serving during the export.

    \b
    Example:
      nokv redis export dump.rdb --db data
      nokv redis export --to redis://127.0.0.1:6380 --db data
    """
    if (remote := _remote(file, url, "--to")) is None:
        check_format(file or "", ("gzip", "a Redis dump", "a database file"), hint="name it .rdb, or .rdb.gz")
        private = target.workdir is None or is_private(target.workdir)
        with writing(file or "", force=force, private=private) as text:
            if text.stream.isatty():  # type: ignore[attr-defined]
                raise UsageError("an RDB file is not for a terminal", hint="name a file, or use a pipe")
            types = asyncio.run(_dump(target, partial(_write_file, text.stream.write)))
    else:
        with remote:
            info = remote.info()
            _check_receiver(remote, info, force)
            types = asyncio.run(_dump(target, partial(_send, remote, info)))
    if file in ("-", "/dev/stdout"):
        note(_summary("exported", _counts(types)))
    else:
        emit("redis-export", _counts(types), output, partial(_summary, "exported"))


def _remote(file: str | None, url: str | None, option: str) -> Remote | None:
    """Return the server that the command names, or None if it names a file."""
    if (file is None) == (url is None) or "://" in (file or ""):
        raise UsageError(f"name either a file or {option}", hint=f"dump.rdb, or {option} redis://HOST:PORT")
    return None if url is None else Remote(url, os.environb.get(b"REDISCLI_AUTH", b""), SILENCE_S)


class _Source:
    """An RDB that can be read twice. Input from a connection or a pipe is kept in a temporary file."""

    def __init__(self, opened: ExitStack, file: str, remote: Remote | None, scratch: str | None) -> None:
        self.name = file if remote is None else f"the copy of {remote.name}"
        self._file: IO[bytes]
        if remote is not None:
            self._file = _spooled(opened, _fetch(remote), scratch)
        else:
            stream, size = opened.enter_context(reading(file))
            if size is None:  # a pipe or standard input
                self._file = _spooled(opened, iter(partial(stream.read, PIECE_BYTES), b""), scratch)
            else:
                self._file = stream
        self._size = self._file.seek(0, os.SEEK_END)

    def reader(self) -> RdbReader:
        """Return a reader that starts at the beginning. An earlier reader must not be used any more."""
        self._file.seek(0)
        packed = self._file.read(len(GZIP_MAGIC)) == GZIP_MAGIC
        self._file.seek(0)
        read = partial(self._unpack, gzip.GzipFile("", "rb", fileobj=self._file)) if packed else self._file.read
        return RdbReader(read, self.name)

    def _unpack(self, file: gzip.GzipFile, size: int) -> bytes:
        try:
            return file.read(size)
        except (EOFError, gzip.BadGzipFile, zlib.error) as error:
            raise Corruption(f"gzip: {error}", path=self.name, hint="copy the file again") from None

    def with_progress(self, keys: Iterable[Key], label: str, line: ProgressLine) -> Iterator[Key]:
        """Yield the keys of a reader, and show how much of the file it has read."""
        for key in keys:
            yield key
            if line.shown:
                line.update(label, self._file.tell(), self._size)
        line.clear()


def _spooled(opened: ExitStack, pieces: Iterable[bytes], scratch: str | None) -> IO[bytes]:
    """Write the pieces to a temporary file, which is removed when `opened` closes."""
    file = opened.enter_context(tempfile.TemporaryFile(dir=scratch))  # noqa: SIM115
    file.writelines(pieces)
    return file


def _fetch(remote: Remote) -> Iterator[bytes]:
    with remote:
        with suppress(PreconditionFailed):  # a user for replicas need not have INFO
            if remote.info().get("cluster_enabled") == "1":
                note(f"{remote.name} is one shard of a Redis Cluster: import each of the other masters too")
        note(f"waiting for a copy from {remote.name}; what is written there after it is not imported")
        yield from remote.full_copy()


def _left_out(survey: loading.Survey, function_libraries: int) -> list[str]:
    """Describe each kind of data that cannot be imported, with an example."""
    examples = {reason: name for (_, name), reason in survey.left_out.items()}
    lines = [
        f"{counted(count, 'key')} with {reason} (such as {_key_text(examples[reason])})"
        for reason, count in Counter(survey.left_out.values()).items()
    ]
    return [*lines, "functions of FUNCTION LOAD"] if function_libraries else lines


def _key_text(name: bytes) -> str:
    """Quote the beginning of a key for a message."""
    return repr(name[:64]).removeprefix("b")


def _load(target: Target, units: Iterator[list[loading.Part]], confirm: str) -> None:
    """Write `units` to the target. The event loop runs one at a time, so that a prompt or Ctrl-C comes in between."""

    async def connect() -> Database:
        try:
            with gateway_directory(target.workdir):  # as a gateway would create it
                return open_database(target)
        except Locked as error:
            raise Locked(str(error), hint="stop the gateway for the import, and start it again afterwards") from None

    with asyncio.Runner() as runner, ExitStack() as opened:
        database = runner.run(connect())
        opened.callback(lambda: runner.run(database.close()))
        runner.run(database.start())
        if existing := runner.run(database.run(_live_keys, writes=False)):
            name = name_of(target.workdir or target.directory or "cluster")
            question = f"{name} has {counted(existing, 'Redis key')}: those of the same name are replaced."
            ask_name(name, confirm, question)
        usage_before = runner.run(database.run(read_usage, writes=False)) if database.state.has_peers else None
        done = 0
        try:
            for parts in units:
                runner.run(database.run(partial(loading.store, parts)))
                done += sum(part.last for part in parts)  # A large key has several parts.
        except BaseException:
            note(f"stopped after {counted(done, 'key')}, each of them whole; the import can be repeated")
            raise
        if usage_before is not None and isinstance(database, ClusterDatabase):
            _warn_if_full(usage_before.quota, usage_before.used_bytes + database.grown_bytes)


def _live_keys(call: Call) -> int:
    """Return the number of keys in all databases, as DBSIZE counts them."""
    return sum(keys for keys, _expiring in map(call.counts, call.spaces))


def _is_nearly_full(used_bytes: int, maxmemory: int) -> bool:
    """Return True if more than NEARLY_FULL of the limit is used. A `maxmemory` of 0 means that there is no limit."""
    return maxmemory > 0 and used_bytes > maxmemory * NEARLY_FULL


def _warn_if_full(quota: Quota, expected_bytes: int) -> None:
    """Warn about a cluster's limit. `expected_bytes` is the size that its keys would have without an eviction."""
    if _is_nearly_full(expected_bytes, quota.bytes_max):
        effect = "refuse writes" if quota.policy == "noeviction" else "evict keys, which may include imported ones"
        note(
            f"warning  the keys take {expected_bytes / quota.bytes_max:.0%} of the cluster's maxmemory. "
            f"At that limit, its gateways {effect}"
        )


def _check_receiver(remote: Remote, info: dict[str, str], force: bool) -> None:
    """Raise an error if a server cannot take the export, or has keys that it might overwrite."""
    major = info.get("redis_version", "").partition(".")[0]
    if major.isdecimal() and int(major) < 7:
        raise NotSupported(f"{remote.name} is Redis {major}, and the keys have the format of 7.0", hint="update it")
    if info.get("cluster_enabled") == "1":
        hint = "export to a single Redis, and continue with redis-cli --cluster import"
        raise NotSupported(f"{remote.name} is part of a Redis Cluster", hint=hint)
    if not force and any(value.startswith("keys=") for value in info.values()):
        raise PreconditionFailed(f"Redis at {remote.name} has keys", hint="--force replaces those of the same name")


def _write_file(write: Callable[[bytes], object], keys: Iterable[Key], snapshot: Call) -> None:
    if expiring_fields := has_expiring_fields(snapshot):
        note("some hash fields expire, so the file needs Redis 7.4 or later. For Valkey 9, export with --to")
    write_rdb(keys, write, expiring_fields=expiring_fields)


def _send(remote: Remote, info: dict[str, str], keys: Iterable[Key], snapshot: Call) -> None:
    """Send the keys, and check that the receiver has kept them. `info` is what it has reported before."""
    is_valkey_9 = _version(info, "valkey") >= (9, 0)
    expires_fields = is_valkey_9 or _version(info, "redis") >= (7, 4) or "nokv_version" in info
    if not expires_fields and has_expiring_fields(snapshot):
        raise NotSupported(
            f"nothing was exported, because some hash fields expire, which {remote.name} does not support",
            hint="export to Redis 7.4, Valkey 9 or later, or remove these expiry times with HPERSIST",
        )
    remote.restore(keys, for_valkey=is_valkey_9)
    after = remote.info()
    # A receiver at its memory limit accepts each key, and silently evicts others.
    if after.get("evicted_keys") != info.get("evicted_keys"):
        if lost := sum(not _may_have_expired(key) for key in remote.absent(stored_keys(snapshot))):
            raise PreconditionFailed(
                f"Redis at {remote.name} has evicted {lost:,} of the exported keys",
                hint="raise its maxmemory, and export again with --force",
            )
        note(f"warning  {remote.name} has reached its maxmemory, and has evicted other keys during the export")
    elif _is_nearly_full(_number(after, "used_memory"), _number(after, "maxmemory")):
        note(f"warning  {remote.name} is close to its maxmemory, where it evicts keys or refuses writes")


def _may_have_expired(key: Key) -> bool:
    now_ms = time.time_ns() // 1_000_000
    return 0 < key.expires_ms <= now_ms or 0 < key.field_expiry_ms <= now_ms


def _version(info: dict[str, str], program: str) -> tuple[int, ...]:
    return tuple(map(int, re.findall(r"[0-9]{1,9}", info.get(f"{program}_version", ""))))


def _number(info: dict[str, str], name: str) -> int:
    text = info.get(name, "")
    return int(text) if re.fullmatch(r"[0-9]{1,20}", text) else 0


async def _dump(target: Target, take: Callable[[Iterable[Key], Call], None]) -> Counter[str]:
    """Call `take` with all keys, and with the snapshot that they come from. Return the count of each type."""
    if target.workdir is None:
        database = open_database(target)
    else:
        require_readable(target.workdir, write=False)
        database = DirectoryDatabase(open_directory(target.workdir, write=False))
    types = Counter[str]()
    task = asyncio.current_task()
    line = ProgressLine()

    def keys(call: Call) -> Iterator[Key]:
        total = key_count(call)
        for count, key in enumerate(stored_keys(call), 1):
            # Ctrl-C only cancels the task, which cannot stop this synchronous loop.
            if task is not None and task.cancelling():
                raise InterruptedError
            types[TYPE_NAMES[key.kind]] += 1
            line.update("exported", count, total, "keys")
            if key.kind == STREAM:
                key.items = _with_warnings(key.name, key.items)
            yield key

    try:
        with line:
            await database.read_snapshot(lambda call: take(keys(call), call))
    except InterruptedError:
        raise asyncio.CancelledError from None
    finally:
        await database.close()
    return types


def _with_warnings(name: bytes, items: Iterable[Any]) -> Iterator[Any]:
    """Yield the items of a stream, and warn of each message that newer servers will refuse."""
    for item in items:
        if isinstance(item, tuple):
            message_id, fields = item
            if sizes := DISPUTED_BYTES.intersection(map(len, fields)):
                note(
                    f"warning: message {show(message_id).decode()} of {_key_text(name)} has a value of exactly "
                    f"{min(sizes):,} bytes. Redis 7.0 loads it, but Redis 8.8 and Valkey 9.1 take the stream for "
                    "damaged"
                )
        yield item


def _counts(types: Counter[str]) -> dict[str, Any]:
    return {"keys": types.total(), "types": dict(types.most_common())}


def _summary(action: str, payload: dict[str, Any]) -> str:
    types = ", ".join(f"{name} {count:,}" for name, count in payload["types"].items())
    lines = [f"{action} {counted(payload['keys'], 'key')}" + (f" ({types})" if types else "")]
    if payload.get("expired"):
        lines.append(f"{counted(payload['expired'], 'key')} had expired")
    return "\n".join(lines + [f"left out: {line}" for line in payload.get("left_out", ())])
