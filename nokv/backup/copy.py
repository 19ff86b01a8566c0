"""`nokv copy` makes one store equal to a snapshot of another.

Both stores are read in key order, family by family, and only the differences are written. An interrupted copy therefore
needs no record of its progress. A first pass finds out whether anything in the target would be lost.
An empty directory first takes those tables of another one that it can take as files, which leaves fewer differences.

A declared family of the target keeps its indexes during the copy. The source's declaration is added once the records
are there (transfer/declared.py).

Throughout, `row` is a row of the source, and `present` the row that the target has for the same key.
"""

import time
from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from operator import itemgetter
from typing import TYPE_CHECKING, Final

from nokv._ext.text.pages import lasting_pairs, page_bytes
from nokv.api.literal import format_literal
from nokv.backup.transfer.bulk import BulkRows, StageProgress, pages_of
from nokv.backup.transfer.declared import Carried, keeper_of, keeper_of_all_records
from nokv.backup.transfer.digest import ContentDigest
from nokv.cluster.keyspace import PLAIN_NAME
from nokv.errors import Duplicate, NotFound, NotSupported, PreconditionFailed, UsageError

if TYPE_CHECKING:
    from nokv.api.types import Row

SAY_EVERY_S = 2.0
SLACK_MS = 10_000
"""The expiry times of equal values may differ by this much, because etcd counts whole seconds and clocks differ."""

# The fields of a `Row`, which is an ordinary tuple for the sake of speed.
_KEY: Final = 0
_VALUE: Final = 1
_EXPIRY: Final = 2

Match = tuple["Row | None", "Row | None"]
"""The rows of the source and of the target for one key."""


@dataclass(slots=True)
class Changes:
    """Numbers of keys. `first_loss` is the first key of the target that is overwritten or deleted."""

    added: int = 0
    unchanged: int = 0
    overwritten: int = 0
    deleted: int = 0
    first_loss: bytes | None = None

    def count_page(self, rows: list[Row], present: list[Row]) -> tuple[list[Row], list[bytes]]:
        """Count the rows of both sides in one range. Return the rows to write, and the keys to delete."""
        if not present:
            self.added += len(rows)
            return rows, []
        if rows == present:
            self.unchanged += len(rows)
            return [], []
        todo = [(row, there) for row, there in _matches(rows, present) if self.count(row, there)]
        deleted = [there[_KEY] for row, there in todo if row is None and there is not None]
        return [row for row, _ in todo if row is not None], deleted

    def count(self, source: Row | None, target: Row | None) -> bool:
        """Count one key, and return True if the target has to change."""
        if target is None:
            self.added += 1
            return True
        if source is None:
            if _about_to_expire(target):  # It goes by itself, and may just have done so in the source.
                return False
            self.deleted += 1
        elif source[_VALUE] != target[_VALUE] or (source[_EXPIRY] is None) != (target[_EXPIRY] is None):
            self.overwritten += 1  # The values differ, or only one of them expires.
        else:  # Nothing is lost, but an expiry that is too far off is corrected.
            self.unchanged += 1
            return abs((source[_EXPIRY] or 0) - (target[_EXPIRY] or 0)) > SLACK_MS
        if self.first_loss is None:
            self.first_loss = target[_KEY]
        return True


class Copy:
    """Copies the keys with `prefix` from `source`, all of whose reads must see the same snapshot.

    The named `families` are copied as well, into families of the same name. Other families of the target stay."""

    def __init__(
        self,
        source: BulkRows,
        *,
        prefix: bytes | None,
        drop_ttl: bool,
        say: Callable[[str], None],
        families: Sequence[str] = (),
        progress: StageProgress | None = None,
    ) -> None:
        stores = {PLAIN_NAME: source, **{name: source.family(name) for name in families}}
        total = 0 if progress is None else sum(store.estimate_bytes(prefix=prefix) for store in stores.values())
        meter = _Meter(say, progress, total)
        self._source = source
        self._meter = meter
        self._is_whole = prefix is None and not drop_ttl
        self._families = {name: _FamilyCopy(name, store, prefix, drop_ttl, meter) for name, store in stores.items()}

    def losses(self, target: BulkRows) -> Changes:
        """Count what `run` would overwrite and delete. This reads only up to the last key of the target.

        Raise an error if a declaration of either side does not allow the copy."""
        changes = Changes()
        for name, family in self._families.items():
            if (there := _existing(target, name)) is not None:
                family.losses(there, changes)
        return changes

    def plan(self, target: BulkRows | None, check: Callable[[list[Row]], None]) -> Changes:
        """Count all that `run` would do. `target` is None if it does not exist yet. `check` sees each row to write."""
        changes = Changes()
        for name, family in self._families.items():
            family.plan(None if target is None else _existing(target, name), check, changes)
        return changes

    def run(self, target: BulkRows, *, replace: bool) -> tuple[Changes, ContentDigest]:
        """Copy, and return the changes and the snapshot's digest when the target is durable and has been read back.

        Without `replace`, raise PreconditionFailed instead of overwriting or deleting a key."""
        changes, digest = Changes(), ContentDigest()
        targets = [target if name == PLAIN_NAME else target.family(name, create=True) for name in self._families]
        took_tables = self._is_whole and target.take_tables(self._source, self._meter.show_tables)
        for family, there in zip(self._families.values(), targets, strict=True):
            family.run(there, changes, digest, replace=replace, is_new=took_tables)
            family.declare(there)
        if took_tables:  # Their rows were equal when they were compared.
            changes.added, changes.unchanged = changes.added + changes.unchanged, 0
        return changes, digest


def _existing(target: BulkRows, name: str) -> BulkRows | None:
    """Return a family of the target, or None if it has not been created yet. Raises NotSupported on etcd and TiKV."""
    try:
        return target if name == PLAIN_NAME else target.family(name)
    except NotFound:
        return None
    except NotSupported as error:
        raise UsageError(f"the source has the family {name!r}, but {error}", hint="copy one with --family") from None


class _FamilyCopy:
    """The work of `Copy` for one family. Each method adds to the `changes` that it is given."""

    def __init__(self, name: str, source: BulkRows, prefix: bytes | None, drop_ttl: bool, meter: _Meter) -> None:
        self._name = name
        self._source = source
        self._prefix = prefix
        self._drop_ttl = drop_ttl
        self._meter = meter
        keeper = keeper_of_all_records(source)
        self._carried = None if keeper is None else Carried(source, keeper)

    def losses(self, target: BulkRows, changes: Changes) -> None:
        self._check_declarations(target)
        there = self._meter.begin("compared").watch(self._pages_of(target))
        for rows, present in _aligned(self._pages(), there, whole_source=False):
            changes.count_page(rows, present)

    def plan(self, target: BulkRows | None, check: Callable[[list[Row]], None], changes: Changes) -> None:
        if target is not None:
            self._check_declarations(target)
        there = () if target is None else self._pages_of(target)
        for rows, present in _aligned(self._meter.begin("compared").watch(self._pages()), there):
            to_write, _to_delete = changes.count_page(rows, present)
            for row in to_write:
                check([row])

    def _check_declarations(self, target: BulkRows) -> None:
        """Raise an error unless the records of each side fit the declaration that the target is going to have."""
        present = keeper_of(target)
        unchecked: Iterable[Row] = ()
        if self._carried is not None and target.name != PLAIN_NAME:
            keeper = self._carried.keeper_after(target.name, present)
            if present is None and self._prefix:
                unchecked = (row for row in target.rows() if not row[_KEY].startswith(self._prefix))
        elif present is not None:
            keeper, unchecked = present, self._source.rows(prefix=self._prefix)
        for key, value, _expiry in unchecked:
            try:
                keeper.check(key, value)
            except UsageError as error:
                hint = "correct that record, or copy into another family with --to-family; nothing was copied"
                raise PreconditionFailed(str(error), hint=hint) from None

    def declare(self, target: BulkRows) -> None:
        """Give the source's declaration to the target, which has the records now."""
        if self._carried is None:
            return
        if target.name == PLAIN_NAME:
            self._meter.say(f"warning  the declaration of {self._source.name} was not copied: plain keys have none")
            return
        indexed = self._meter.begin("indexed")
        try:
            self._carried.declare(target, indexed.reach)
        except Duplicate as error:
            hint = "the records are copied, but not the unique index; correct them in the target, and copy again"
            raise Duplicate(str(error), index=error.index, hint=hint) from None

    def run(self, target: BulkRows, changes: Changes, digest: ContentDigest, *, replace: bool, is_new: bool) -> None:
        """Write the differences page by page, and read the target back. `digest` gets all pairs of the source.

        `is_new` says that nobody else can write to the target, and that this copy has brought all rows that it has.
        """
        if self._carried is not None:
            self._carried.add_fields(target)
        copied = self._meter.begin("copied")
        start = self._pass_equal_pages(target, changes, digest, copied) if is_new else b""
        lasting = ContentDigest()  # of the source's rows that do not expire, and that must be read back
        expiring = False  # the source also has rows that do
        unchecked = None  # the first key that must be read back
        is_cleared = False  # the rows that are yet to be overwritten have been deleted
        for rows, present in _aligned(copied.watch(self._pages(start)), self._pages_of(target, start)):
            # 1. Count the page, and write the differences.
            to_write, to_delete = changes.count_page(rows, present)
            if changes.first_loss is not None and not replace:
                raise _disturbed(
                    f"another client has written {format_literal(changes.first_loss, limit=80)} in the target"
                )
            if to_delete:
                target.delete_many(to_delete)
            if to_write:
                try:
                    target.put_many(to_write)
                except Duplicate:
                    # The unique value may belong to a later record, which this copy has yet to change or to delete.
                    if not replace or is_cleared:
                        raise
                    self._delete_differing(target, to_write[0][_KEY])
                    is_cleared = True
                    target.put_many(to_write)

            # 2. Add the source's rows to the digests.
            pairs = lasting_pairs(rows)
            digest.add(pairs if len(pairs) == len(rows) else [(key, value) for key, value, _ in rows], self._name)
            expiring = expiring or len(pairs) < len(rows)
            if unchecked is None and not (is_new and rows == present):
                unchecked = min(side[0][_KEY] for side in (rows, present) if side)
            if unchecked is not None:
                lasting.add(pairs)
        target.sync()
        if unchecked is not None or not is_new:
            self._read_back(target, lasting, unchecked if is_new else None, expiring=expiring)

    def _delete_differing(self, target: BulkRows, start: bytes) -> None:
        """Delete the target's rows from `start` on that the copy is going to overwrite or delete anyway."""
        for rows, present in _aligned(self._pages(start), self._pages_of(target, start), whole_source=False):
            values = {key: value for key, value, _expiry in rows}
            if differing := [key for key, value, _expiry in present if values.get(key) != value]:
                target.delete_many(differing)

    def _pass_equal_pages(self, target: BulkRows, changes: Changes, digest: ContentDigest, copied: _Pass) -> bytes:
        """Count the first pages, which are equal after tables were taken. Return the key at which the rest begins."""
        start = b""
        for page, present in zip(self._source.packed_pages(), target.packed_pages(), strict=False):
            if page != present or page.next_key is None:
                break
            start = page.next_key
            changes.unchanged += page.keys
            copied.add(page.keys, digest.add_page(page.data, page.keys, self._name), start)
        return start

    def _read_back(self, target: BulkRows, expected: ContentDigest, start: bytes | None, *, expiring: bool) -> None:
        """Raise PreconditionFailed unless the target equals the source from `start` on.

        `expiring` is True if any value expires. Such values would change a digest, so they are compared one by one.
        """
        found = ContentDigest()
        wanted = filter(None, map(_expiring_rows, self._pages(start))) if expiring else ()
        for rows, page in _aligned(wanted, self._meter.begin("read back").watch(self._pages_of(target, start))):
            pairs = lasting_pairs(page)
            found.add(pairs)
            for row, present in _matches(rows, page) if rows or len(pairs) < len(page) else ():
                either = row or present
                # The digest covers a row without an expiry, and one that is about to expire may be gone on either side.
                if either is None or either[_EXPIRY] is None or _about_to_expire(either):
                    continue
                if row is None or present is None or row[_VALUE] != present[_VALUE]:
                    raise _disturbed(f"the target differs from the source at {format_literal(either[_KEY], limit=80)}")
        if found.digest != expected.digest:
            raise _disturbed(
                f"the target differs from the source: it has {found.keys:,} keys with {found.digest}, "
                f"not {expected.keys:,} with {expected.digest}"
            )

    def _pages(self, start: bytes | None = None) -> Iterator[list[Row]]:
        pages = self._pages_of(self._source, start)
        return ([(key, value, None) for key, value, _ in page] for page in pages) if self._drop_ttl else pages

    def _pages_of(self, store: BulkRows, start: bytes | None = None) -> Iterator[list[Row]]:
        return pages_of(store.rows(start or None, prefix=self._prefix))


@dataclass(slots=True)
class _Meter:
    """Reports the rows of each pass over all families: to `progress` if there is one, and otherwise in lines."""

    say: Callable[[str], None]
    progress: StageProgress | None
    total: int
    done: Counter[str] = field(default_factory=Counter)  # the bytes of all families so far, by action

    def show_tables(self, done_bytes: int, total_bytes: int) -> None:
        if self.progress is not None:
            self.progress("copied tables", done_bytes, total_bytes)

    def begin(self, action: str) -> _Pass:
        return _Pass(self, action)


class _Pass:
    """Counts the rows of one pass over one family, and reports them from time to time."""

    def __init__(self, meter: _Meter, action: str) -> None:
        self._meter = meter
        self._action = action
        self._began = self._said = time.monotonic()
        self._keys = self._bytes = 0

    def watch(self, pages: Iterable[list[Row]]) -> Iterator[list[Row]]:
        """Yield the same pages, and count them."""
        for page in pages:
            yield page
            self.add(len(page), page_bytes(page), page[-1][_KEY])

    def reach(self, keys: int) -> None:
        """Report a pass of which only the number of keys so far is known."""
        if (now := time.monotonic()) - self._said > SAY_EVERY_S:
            self._said = now
            self._meter.say(f"{self._action} {keys:,} keys")

    def add(self, keys: int, size: int, reached: bytes) -> None:
        meter, action = self._meter, self._action
        self._keys += keys
        self._bytes += size
        meter.done[action] += size
        if meter.progress is not None:
            meter.progress(action, meter.done[action], meter.total)
        elif (now := time.monotonic()) - self._said > SAY_EVERY_S:
            self._said = now
            amount = f"{self._keys:,} keys, {self._bytes / 2**20:,.1f} MiB"
            rate, where = self._keys / (now - self._began), format_literal(reached, limit=40)
            meter.say(f"{action} {amount}, {rate:,.0f} keys a second, at {where}")


def _aligned(
    source: Iterable[list[Row]], target: Iterable[list[Row]], *, whole_source: bool = True
) -> Iterator[tuple[list[Row], list[Row]]]:
    """Cut the pages of both sides at the same keys. Without `whole_source`, stop at the target's last key."""
    source, target = iter(source), iter(target)
    rows, present = next(source, []), next(target, [])
    while present or (rows and whole_source):
        last = min(side[-1][_KEY] for side in (rows, present) if side)
        rows_end, present_end = (bisect_right(side, last, key=itemgetter(_KEY)) for side in (rows, present))
        yield rows[:rows_end], present[:present_end]
        rows, present = rows[rows_end:] or next(source, []), present[present_end:] or next(target, [])


def _matches(source: list[Row], target: list[Row]) -> Iterator[Match]:
    """Join two sorted lists of rows by their keys."""
    rows = iter(source)
    row = next(rows, None)
    for present in target:
        while row is not None and row[_KEY] < present[_KEY]:
            yield row, None
            row = next(rows, None)
        if row is not None and row[_KEY] == present[_KEY]:
            yield row, present
            row = next(rows, None)
        else:
            yield None, present
    while row is not None:
        yield row, None
        row = next(rows, None)


def _expiring_rows(page: list[Row]) -> list[Row]:
    return [row for row in page if row[_EXPIRY] is not None]


def _about_to_expire(row: Row) -> bool:
    return row[_EXPIRY] is not None and row[_EXPIRY] < time.time() * 1000 + SLACK_MS


def _disturbed(message: str) -> PreconditionFailed:
    return PreconditionFailed(message, hint="stop whatever else writes to the target, then copy with --replace")
