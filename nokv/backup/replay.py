"""Finds the base and the changes that give the state at a time, and applies these changes to the restored base.

This is point-in-time recovery, as PostgreSQL does it with a base backup and its archived log. A follower stores a
*base*, which is an ordinary backup, and then a *chain* of objects with the later changes (chain.py). A chain restores
one or more *spans* of time. Chains may overlap, and there may be gaps between them.

`locate` chooses a history (history.py) and a `Point` in it, mostly from the names of the objects. It refuses a time in
a gap, because an older state would lack writes without the user noticing. `replay` then checks that each object
continues the previous one, and writes its changes.
"""

import time
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

import nokv
from nokv._ext.base.batch import KEY_BYTES_LIMIT, WriteBatch, decode_batch
from nokv.backup.background import in_parallel
from nokv.backup.catalog import FOLLOWED, Catalog, choose, choose_by_id, choose_source, describe, read_histories
from nokv.backup.chain import (
    BATCH_HEADER,
    Chain,
    Changes,
    Ending,
    Link,
    Span,
    decode_changes,
    download_changes,
    newest_chain,
    read_chain,
)
from nokv.backup.history import Histories, History
from nokv.backup.listing import Backup
from nokv.backup.storage import CHANGES, Storage
from nokv.backup.times import format_time
from nokv.cluster.timestamps import compose, physical_ms
from nokv.engine.directory.history import RESTORED_MS
from nokv.engine.tree.versions import FIRST_FREE_FAMILY
from nokv.errors import Corruption, NotFound, PreconditionFailed, UsageError

if TYPE_CHECKING:
    from nokv.backup.upload import Progress

BATCH_BYTES = 1 << 20  # replayed writes are gathered up to this size
_PUT, _EXPIRING_PUT = 1, 2  # kinds of operations (docs/internals/formats/write_batch.md)
_EXPIRY_BYTES = 8


@dataclass(slots=True)
class Point:
    """A state that can be restored: a backup, and the changes in `links` that are not later than `timestamp`."""

    backup: Backup
    links: list[Link] = field(default_factory=list)
    timestamp: int = 0
    notes: list[str] = field(default_factory=list)
    """Remarks for the user about this choice."""
    known: dict[str, int] = field(default_factory=dict)
    """The newest position of each history of the source, as of this choice, and the time of that."""

    @property
    def data_ms(self) -> int:
        return physical_ms(self.timestamp) or self.backup.data_ms


class Summary(NamedTuple):
    """The times that a chain can restore. A week of chains has too many objects to keep all their names in memory."""

    chain: Chain
    """The chain with only its last link."""
    spans: list[Span]
    intact_until: int | None
    """Set if an object is missing: the later times cannot be restored."""


def summarise(storage: Storage, bases: list[Backup]) -> list[Summary]:
    """List the chain of each base, and return their summaries in the same order."""

    def summary(base: Backup) -> Summary:
        chain = read_chain(storage, base)
        intact_until = None
        if chain.first_missing is not None:  # Objects are numbered from 1.
            intact_until = Chain(base, chain.links[: chain.first_missing - 1]).until
        return Summary(replace(chain, links=chain.links[-1:]), chain.spans(), intact_until)

    return list(in_parallel(summary, bases))


def joined_spans(summaries: list[Summary]) -> list[Span]:
    """Return the times that these chains of one source can restore, in order and without overlaps."""
    # 1. Collect the spans, each cut off where an object is missing.
    spans = []
    for _, chain_spans, intact_until in summaries:
        for span in chain_spans:
            if intact_until is None or span.until < intact_until:
                spans.append(span)
            elif span.since <= intact_until:
                spans.append(Span(span.since, intact_until, "an object of changes is missing"))

    # 2. Join those that overlap.
    joined: list[Span] = []
    for span in sorted(spans):
        if not joined or span.since > joined[-1].until:
            joined.append(span)
        elif span.until > joined[-1].until:
            joined[-1] = Span(joined[-1].since, span.until, span.why)
    return joined


# -- choosing ---------------------------------------------------------------------------------------------------------
def locate(
    storage: Storage,
    catalog: Catalog,
    backup_id: str | None,
    source: str | None,
    at: int | None,
    history_id: str | None = None,
) -> Point:
    """Return the state at the timestamp `at`, or the newest one.

    Where no follower has run, that is the state of the newest backup up to `at`. Raises the errors of `choose`,
    NotFound for a time in a gap, and PreconditionFailed if several histories or chains have a state for that time.
    """
    now_ms = _now_ms()
    if backup_id is None:
        of_history = [backup.name for backup in catalog.backups if backup.history_id == history_id]
        source = of_history[0] if source is None and len(set(of_history)) == 1 else source
        histories = read_histories(storage, catalog, choose_source(catalog, storage.name, source))
        point = _in_histories(storage, catalog, histories, history_id, at, is_named=source is not None)
    elif history_id is not None:
        raise UsageError("--backup excludes --history")
    else:
        chosen = choose_by_id(catalog, storage.name, backup_id)
        histories = read_histories(storage, catalog, catalog.sources().get(chosen.name, []))
        point = Point(chosen)  # An id without a time means the base alone.
        if at is not None and catalog.followed([chosen]):
            point = _at(storage, chosen, summarise(storage, [chosen]), [chosen], at)
    point.known = {history.id: history.tip.position for history in histories.all} | {RESTORED_MS: now_ms}
    point.notes += [f"skipped {other}: {why}" for other, why in catalog.not_whole().items() if other != point.backup.id]
    return point


def _now_ms() -> int:
    return time.time_ns() // 1_000_000


def _in_histories(
    storage: Storage, catalog: Catalog, histories: Histories, history_id: str | None, at: int | None, *, is_named: bool
) -> Point:
    """Return the state in the named history, or else in the current one."""
    history = _choose_history(histories, history_id, at)
    if history is None:
        return Point(choose(catalog, storage.name, [], at, is_named=is_named))  # This raises the error that fits.
    backups = history.backups if at is None else _line_backups(histories, history)
    try:
        chosen = choose(catalog, storage.name, backups, at, is_named=is_named)
    except NotFound:
        # No backup is old enough. If the source has a follower, the error can name the times that work.
        if at is None or not catalog.followed(backups):
            raise
        raise _gap(at, _line_summaries(storage, catalog, histories, history), backups) from None

    if not catalog.followed([chosen]):
        _check_unfollowed(storage, chosen)
    if not catalog.followed(backups):
        point = Point(chosen)
    elif at is None:
        point = _newest(storage, chosen, catalog.followed(backups))
    else:
        point = _at(storage, chosen, _line_summaries(storage, catalog, histories, history), backups, at)
    if history_id is None and at is None:
        point.notes += [
            f"warning: {describe(other)} has writes that {describe(history)} has left behind; --history chooses, "
            f"and this gives them up: nokv backup prune REPOSITORY --history {other.id}"
            for other in histories.left_behind(history)
        ]
    return point


def _choose_history(histories: Histories, history_id: str | None, at: int | None) -> History | None:
    """Return None if there is no backup."""
    if history_id is not None:
        if (history := histories.get(history_id)) is None:
            known = ", ".join(map(describe, histories.all)) or "none"
            raise NotFound(f"there is no complete backup of history {history_id}", hint=f"the histories are: {known}")
        return history
    current = histories.current()
    # Before they have parted, the rivals have the same states.
    if len(current) > 1 and (at is None or len({histories.in_force(one, physical_ms(at)) for one in current}) > 1):
        raise PreconditionFailed(
            f"several databases have gone on under this source: {' and '.join(map(describe, current))}",
            hint="choose one with --history ID. To be rid of another, and keep the past that they share: "
            "nokv backup prune REPOSITORY --history ID",
        )
    return current[0] if current else None


def _line_backups(histories: Histories, history: History) -> list[Backup]:
    """Return the backups that lead to a history, without those that a stale ancestor has added later."""
    line = histories.line(history)
    return [one for member, ends_ms in line for one in member.backups if ends_ms is None or one.data_ms <= ends_ms]


def _line_summaries(storage: Storage, catalog: Catalog, histories: Histories, history: History) -> list[Summary]:
    """Return the summaries of the chains that lead to a history. An ancestor's end where its successor takes over."""
    ends_ms = {member.id: ms for member, ms in histories.line(history)}
    summaries = []
    for summary in summarise(storage, catalog.followed(_line_backups(histories, history))):
        if (ms := ends_ms[summary.chain.base.history_id]) is not None and summary.chain.until >= (
            end := compose(ms + 1)
        ):
            *spans, last = [span for span in summary.spans if span.since < end]
            last = last if last.until < end else Span(last.since, end - 1, "another history has taken over")
            summary = summary._replace(spans=[*spans, last])
        summaries.append(summary)
    return summaries


def line_spans(storage: Storage, catalog: Catalog, histories: Histories, history: History) -> list[Span]:
    """Return the times that can be restored in a history and its ancestors."""
    return joined_spans(_line_summaries(storage, catalog, histories, history))


def _newest(storage: Storage, chosen: Backup, bases: list[Backup]) -> Point:
    """Return the newest state of a history."""
    best = newest_chain(storage, chosen, [summary.chain for summary in summarise(storage, bases)])

    # A summary has only the last link, so the best chain is listed again, if a follower has made it.
    if best.base not in bases:
        return Point(chosen)
    chain = read_chain(storage, best.base)
    # An open chain only grows, so one that has become shorter is being deleted.
    if chain.ending is None and chain.until < best.until:
        raise NotFound(f"backup {chain.base.id} has just been pruned", hint="run the command again")
    _check_complete(storage, chain)
    point = Point(chain.base, chain.links, chain.until)
    if chain.ending is not None and chain.ending not in (Ending.STOPPED, Ending.CONTINUED):
        point.notes.append(f"any writes after {format_time(point.data_ms)} are missing, because {chain.ending.value}")
    return point


def _first_position(base: Backup) -> int:
    """Return the source's position at a base: a cluster's timestamp, or a directory's sequence."""
    return base.timestamp or base.sequence


def _at(storage: Storage, chosen: Backup, summaries: list[Summary], backups: list[Backup], at: int) -> Point:
    """Return the state at the timestamp `at`.

    `summaries` are those of the chains that follow `backups`, and `chosen` is the newest backup up to `at`.
    """
    bases = [summary.chain.base for summary in summaries]
    covering = [summary.chain for summary in summaries if any(span.covers(at) for span in summary.spans)]
    if not covering:
        chains = [summary.chain for summary in summaries]
        if chosen not in bases and chosen.data_ms == physical_ms(at):  # an ordinary backup of exactly this time
            return Point(chosen)

        # No chain covers `at`. That is a gap if a follower should have covered it.
        is_between_chains = chains[0].since < at < chains[-1].since
        # A chain that began before `at` proves that `chosen` lacks later writes.
        is_outdated = any(chosen.data_ms < physical_ms(chain.until) and chain.since <= at for chain in chains)
        if chosen in bases or is_between_chains or is_outdated:
            raise _gap(at, summaries, backups)
        # Before the first follower and after the last one, --at selects a backup as in any other repository. The user
        # may not know that the follower has died, so this is pointed out.
        wanted, found = format_time(physical_ms(at)), format_time(chosen.data_ms)
        return Point(chosen, notes=[f"no follower has stored the state at {wanted}, so this is the backup of {found}"])

    # Of the chains that cover `at`, the newest one is used, unless the clock has shown that time twice.
    *others, last = covering
    for other in others:
        if other.ending is Ending.CLOCK or _era(other.base) != _era(last.base):
            hint = f"add --backup {other.base.id} for the earlier state, or --backup {last.base.id} for the later one"
            raise PreconditionFailed(f"the clock has shown {format_time(physical_ms(at))} twice", hint=hint)
    chain = read_chain(storage, covering[-1].base)
    span = next((span for span in chain.spans() if span.covers(at)), None)
    if span is None:  # it has just been pruned, or has taken this time back
        raise _gap(at, summarise(storage, bases), backups)
    at = min(at, span.until)  # A span within one millisecond covers the rest of it, but not the writes there.
    # The objects are needed up to the first one that reaches `at`.
    reaching = (number for number, link in enumerate(chain.links, 1) if link.until >= at)
    count = 0 if at <= chain.since else next(reaching)
    return Point(chain.base, chain.links[:count], at)


def _era(base: Backup) -> int:
    return base.history.era if base.history else 0


def _gap(at: int, summaries: list[Summary], backups: list[Backup]) -> NotFound:
    """Return the error for a time that cannot be restored. A backup of `create` may be nearer to it than any span."""
    spans, at_ms = joined_spans(summaries), physical_ms(at)
    earlier = [span for span in spans if span.until < at]
    bases = {summary.chain.base.id for summary in summaries}
    unfollowed_ms = [backup.data_ms for backup in backups if backup.id not in bases]
    before_ms = [span.until_ms for span in earlier] + [ms for ms in unfollowed_ms if ms < at_ms]
    after_ms = [span.since_ms for span in spans if span.since > at] + [ms for ms in unfollowed_ms if ms > at_ms]
    nearest = sorted(before_ms)[-1:] + sorted(after_ms)[:1]  # one on each side, if there is one
    hint = "the nearest times that work: " + " and ".join(f"--at {format_time(ms)}" for ms in nearest)
    if earlier and not after_ms and summaries[-1].chain.ending is None and at > summaries[-1].chain.until:
        # An idle follower and a dead one look the same until the next heartbeat.
        return NotFound(
            f"{format_time(at_ms)} is later than the last stored change: "
            "either the source has been idle since, or the follower is behind or has died",
            hint=f"leave out the time for the newest state; {hint}",
        )
    why = earlier[-1].why if earlier else "no earlier base is kept"
    return NotFound(f"the state at {format_time(at_ms)} is in a gap of the backups, because {why}", hint=hint)


# -- reading ----------------------------------------------------------------------------------------------------------
def _read(storage: Storage, base: Backup, links: list[Link]) -> Iterator[Changes]:
    """Yield the content of the first objects of a chain. Raises Corruption unless each continues the previous one."""
    position = _first_position(base)
    intact = Chain(base, [])
    downloads = in_parallel(partial(download_changes, storage, base), links, lambda link: link.size)
    for number, link in enumerate(links, 1):
        try:
            changes = decode_changes(next(downloads), link.path(base.id), f"{storage.name}/{link.path(base.id)}")
            if link.number != number or changes.before != position:
                raise Corruption(
                    "the changes before this object are missing", path=f"{storage.name}/{link.path(base.id)}"
                )
        except Corruption as error:
            error.hint = error.hint or _last_intact(intact)
            raise
        position = changes.after
        intact.links.append(link)
        yield changes


def check_chain(storage: Storage, catalog: Catalog, base: Backup) -> None:
    """Raise Corruption unless all objects that follow a base are there and intact."""
    if catalog.keep_s(base.id) is None:
        _check_unfollowed(storage, base)
        return
    chain = read_chain(storage, base)
    _check_complete(storage, chain)
    for _ in _read(storage, base, chain.links):  # Reading an object checks it.
        pass


def _check_unfollowed(storage: Storage, backup: Backup) -> None:
    """Raise Corruption if a backup has changes but has lost its marker, so that they would be passed over."""
    if list(storage.list(f"{CHANGES}/{backup.id}")):
        hint = f"an empty file {FOLLOWED}0 in that folder brings its changes back"
        raise Corruption("a follower's marker is missing", path=f"{storage.name}/{backup.id}", hint=hint)


def _check_complete(storage: Storage, chain: Chain) -> None:
    if (number := chain.first_missing) is not None:
        path = f"{storage.name}/{CHANGES}/{chain.base.id}"
        intact = Chain(chain.base, chain.links[: number - 1])
        raise Corruption(f"object {number} of the changes is missing", path=path, hint=_last_intact(intact))


def _last_intact(chain: Chain) -> str:
    """Return the hint that restores the end of `chain`, which is the undamaged beginning of a longer one."""
    return f"--backup {chain.base.id} --at {format_time(chain.spans()[-1].until_ms)} restores the last intact state"


def replay(storage: Storage, point: Point, db: nokv.DB, progress: Progress) -> int:
    """Apply the changes up to `point` to a database that holds its base. They are in tables afterwards.

    Return the source's position after the last write."""
    position = point.backup.position
    done, total = 0, sum(link.size for link in point.links)
    writer = _Writer(db, point.backup.families)
    for link, changes in zip(point.links, _read(storage, point.backup, point.links), strict=True):
        try:
            # The first entry repeats the families. It is no write, and the previous objects may reach beyond `point`.
            for timestamp, content in changes.entries[1:]:
                if timestamp <= point.timestamp:
                    writer.apply(content)
                    if point.backup.source == "cluster":
                        position = timestamp
                    elif isinstance(content, bytes):
                        first_sequence, count = BATCH_HEADER.unpack_from(content)
                        position = first_sequence + count - 1
        except UsageError as error:
            path = f"{storage.name}/{link.path(point.backup.id)}"
            raise Corruption(f"an object of changes is malformed: {error}", path=path) from None
        done += link.size
        progress(done, total)
    if point.links:
        writer.write()
        db.flush()
    return position


class _Writer:
    """Writes the source's operations to a database, in which a family may have another id."""

    def __init__(self, db: nokv.DB, families: dict[str, int]) -> None:
        self._db = db
        self._families = families
        self._own_ids = {number: number for number in families.values()}  # by the id in the source
        self._batch = WriteBatch()

    def apply(self, content: bytes | dict[str, int]) -> None:
        """Apply the content of an entry, which is an encoded write batch or the source's families."""
        if isinstance(content, dict):
            self._change_families(content)
            return
        batch, own_ids = self._batch, self._own_ids
        _, operations = decode_batch(content)
        for kind, family, key, value in operations:
            if (own := own_ids.get(family)) is None:
                continue  # the family was dropped before the follower could learn its name
            if value is None:
                batch.delete(key, own)
            elif kind == _PUT:
                batch.put(key, value, own)
            elif kind == _EXPIRING_PUT:
                expires_at_ms = int.from_bytes(value[:_EXPIRY_BYTES], "little")
                batch.put(key, value[_EXPIRY_BYTES:], own, expires_at_ms=expires_at_ms)
            else:
                # A range deletion. Its value is the end: the id of a family in one byte, and a key. A range that is
                # open above ends in a later family, or at a key that is longer than any real one.
                is_open = value[0] != family or len(value) > 1 + KEY_BYTES_LIMIT
                batch.delete_range(key, None if is_open else value[1:], own)
        if batch.size_bytes >= BATCH_BYTES:
            self.write()

    def write(self) -> None:
        self._batch._as_is = True  # The source's changes include the entries of indexes.
        self._db.write(self._batch, sync=False, log=False)
        self._batch = WriteBatch()

    def _change_families(self, families: dict[str, int]) -> None:
        """Drop and create families to match the source's. One that has a new id there was dropped and created again."""
        self.write()
        for name, number in self._families.items():
            if families.get(name) != number and self._own_ids[number] >= FIRST_FREE_FAMILY:
                self._db.drop_family(name)
        self._families = families
        self._own_ids = {number: self._db.family(name, create=True).id for name, number in families.items()}
