"""Keeps keys in the order of a Python comparator, on an engine that orders bytes.

The keys are stored in one family. Every key has a label, which is a fixed-width number, and labels have the same order
as their keys. A lookup bisects the labels with the engine's seeks. A new key gets a label between those of the adjacent
keys. If there is none, the labels in the smallest surrounding window that is not too full are spread evenly, in the
same atomic batch. Values are stored under a number that never changes, so they do not move.

Labels range from 0 to 2^128. Keys at either end are STRIDE apart. A key between two others takes the middle, or, while
keys arrive sorted, a label close to the previous key's, so that many more fit.

This is list labelling for the order-maintenance problem. See Dietz and Sleator, "Two algorithms for maintaining order
in a list", STOC 1987, and Bender, Cole, Demaine, Farach-Colton and Zito, "Two simplified algorithms for maintaining
order in a list", ESA 2002, from which the windows of `_Draft._spread` come.

Any thread may call the methods. Writers are serialized, because finding a label and using it must be atomic, but they
share syncs. Readers use a snapshot and never wait. The comparator is called only on the caller's thread. If it raises,
nothing is written, and its exception is wrapped in `ComparatorFailed`.

docs/internals/formats/order.md has the layout.
"""

import enum
import threading
from bisect import bisect_left, bisect_right, insort
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

from nokv._ext.base.batch import WriteBatch
from nokv._ext.db.db import Snapshot
from nokv.engine.db import DB
from nokv.env.locks import interrupt_safe
from nokv.errors import Corruption, NotSupported, UsageError

__all__ = ["ComparatorFailed", "Order", "OrderPosition", "OrderSnapshot", "decode_entry", "decode_name"]

FAMILY = "plyvel.order"
NAMELESS = "family-"  # a repair calls a family whose name is lost `family-<id>`
MAGIC = b"nokv.order"
VERSION = 1
LABELS, VALUES = b"\0", b"\1"  # the first byte of an engine key; the empty key holds the comparator's name
LABEL_BYTES = 16
NUMBER_BYTES = 8
SPACE = 1 << (8 * LABEL_BYTES)  # above all labels; as a neighbour's label, it means that there is no greater key
NO_SMALLER = -1  # as a neighbour's label, it means that there is no smaller key
STRIDE = 1 << 64  # the distance of a new first or last key from its neighbour
RUN_BITS = 16  # in a sorted run, a key uses 2^-16 of the gap
FULL_BITS = 4  # a window of 2^(4i) labels holds less than 2^i keys

Compare = Callable[[bytes, bytes], Any]
Operation = tuple[bytes, bytes | None]  # a value of None is a delete


class ComparatorFailed(Exception):
    """The comparator raised `error`."""

    def __init__(self, error: BaseException) -> None:
        super().__init__(str(error))
        self.error = error


class _Direction(enum.Enum):
    """Where a new key lies relative to the one that was added before it."""

    ASCENDING = enum.auto()  # directly after it
    DESCENDING = enum.auto()  # directly before it
    ELSEWHERE = enum.auto()


class _Latest(NamedTuple):
    """The key that was added last. Two keys in a row with the same direction count as a sorted run."""

    label: int = NO_SMALLER
    direction: _Direction = _Direction.ELSEWHERE


class Entry(NamedTuple):
    """One of the user's keys, with its label."""

    label: int
    number: int  # the number under which its value is stored
    key: bytes


def _label_key(label: int) -> bytes:
    """Return the engine key of a label. For SPACE, return the end of all of them."""
    return LABELS + label.to_bytes(LABEL_BYTES) if label < SPACE else VALUES


def _value_key(number: int) -> bytes:
    return VALUES + number.to_bytes(NUMBER_BYTES)


def decode_entry(key: bytes, value: bytes, path: str = "") -> Entry:
    """Decode an entry of the label space. Raises Corruption."""
    if len(key) != 1 + LABEL_BYTES:
        raise Corruption("a label of the wrong size", path=path, expected=1 + LABEL_BYTES, found=len(key))
    if len(value) < NUMBER_BYTES:
        raise Corruption("an entry without its value's number", path=path, expected=NUMBER_BYTES, found=len(value))
    return Entry(int.from_bytes(key[1:]), int.from_bytes(value[:NUMBER_BYTES]), value[NUMBER_BYTES:])


def decode_name(record: bytes, path: str = "") -> bytes:
    """Return the comparator's name. Raises NotSupported for a newer version, and Corruption for other bad records."""
    if not record.startswith(MAGIC) or len(record) == len(MAGIC):
        raise Corruption("not a comparator's name", path=path, expected=MAGIC, found=record[: len(MAGIC)])
    if record[len(MAGIC)] != VERSION:
        raise NotSupported(
            f"{path}: keys are ordered in version {record[len(MAGIC)]} of the format, this program knows {VERSION}",
            hint="use a newer version of NoKV",
        )
    return record[len(MAGIC) + 1 :]


def find_order(db: DB) -> tuple[str, bytes] | None:
    """Return the family with the ordered keys and the comparator's name, or None if there is none.

    The family is also recognized by its first record, because a repair without a manifest loses the names of
    families."""
    names = db.families()
    candidates = [FAMILY] if FAMILY in names else [name for name in names if name.startswith(NAMELESS)]
    for name in candidates:
        record = db.family(name).get(b"")
        if record is not None and (name == FAMILY or record.startswith(MAGIC)):
            return name, decode_name(record, db.path)
    return None


def create_order(db: DB, name: bytes) -> str:
    """Durably create the family and return its name. After an earlier crash, the directory can still take any order."""
    db.family(FAMILY, create=True).put(b"", MAGIC + bytes((VERSION,)) + name, sync=True)
    return FAMILY


# -- finding ----------------------------------------------------------------------------------------------------------
class _View:
    """The entries of one consistent view, by label."""

    def __init__(self, iterator: Any, path: str) -> None:
        self.iterator = iterator
        self._path = path

    def here(self) -> Entry:
        """Return the entry that the iterator is on."""
        return decode_entry(self.iterator.key, self.iterator.value, self._path)

    def after(self, label: int) -> Entry | None:
        """Return the first entry at or above `label`."""
        return self.here() if label < SPACE and self.iterator.seek(_label_key(label)) else None

    def before(self, label: int) -> Entry | None:
        """Return the last entry below `label`."""
        return self.here() if label > 0 and self.iterator.seek_for_prev(_label_key(label - 1)) else None


def _find(view: _View | _Draft, compare: Compare, key: bytes) -> tuple[Entry | None, int, int]:
    """Search for `key`. Return its entry or None, and the labels of the last smaller and the first greater key.

    The labels are meaningless if the key was found."""
    # Try the end first, so that appending a key takes one comparison.
    last = view.before(SPACE)
    if last is None:
        return None, NO_SMALLER, SPACE
    side = compare(key, last.key)
    if side == 0:
        return last, NO_SMALLER, SPACE
    if side > 0:
        return None, last.label, SPACE

    # Bisect the labels. Most are unused, so compare with the nearest entry above the middle, or else below it.
    # Entries below `low` are smaller, those from `high` on are greater, and there are none in [high, greater).
    low, high, greater = 0, last.label, last.label
    while low < high:
        middle = (low + high) // 2
        entry = view.after(middle)
        bound = middle  # if `key` is smaller than the entry, it is smaller than all entries from this label on
        if entry is None or entry.label >= high:
            entry = view.before(middle)
            if entry is None or entry.label < low:
                break
            bound = entry.label
        side = compare(key, entry.key)
        if side == 0:
            return entry, NO_SMALLER, SPACE
        if side > 0:
            low = entry.label + 1
        else:
            high, greater = bound, entry.label
    return None, low - 1, greater


def _pick(smaller: int, greater: int, run: _Direction) -> int | None:
    """Return a label between those of two adjacent keys, or None if there is none.

    `run` is the direction of the sorted run that the new key continues, or ELSEWHERE."""
    # The very first key takes the middle. A new last or first key keeps its distance, while there is room for that.
    if smaller == NO_SMALLER and greater == SPACE:
        return SPACE // 2
    if greater == SPACE and smaller + STRIDE < SPACE:
        return smaller + STRIDE
    if smaller == NO_SMALLER and greater >= STRIDE:
        return greater - STRIDE

    # Otherwise divide the gap. A run leaves most of it to the keys that are expected next.
    room = greater - smaller
    if room < 2:
        return None
    if run is _Direction.ASCENDING:
        return smaller + max(room >> RUN_BITS, 1)
    if run is _Direction.DESCENDING:
        return greater - max(room >> RUN_BITS, 1)
    return smaller + room // 2


class _Windows:
    """A set of disjoint windows. A window is a range of 2^i labels that starts at a multiple of 2^i."""

    def __init__(self) -> None:
        self._starts: list[int] = []
        self._windows: list[range] = []

    def add(self, window: range) -> None:
        """Add a window. Any two are either disjoint or nested, and only the outer one is kept."""
        around = self.around(window.start)
        if around is not None and around.stop >= window.stop:
            return
        inner = slice(bisect_left(self._starts, window.start), bisect_left(self._starts, window.stop))
        self._starts[inner] = [window.start]
        self._windows[inner] = [window]

    def around(self, label: int) -> range | None:
        """Return the window that contains a label, or None."""
        index = bisect_right(self._starts, label) - 1
        return self._windows[index] if index >= 0 and label in self._windows[index] else None


class _Draft:
    """A batch under construction, on top of the view with which it began. Lookups see the operations so far."""

    def __init__(self, view: _View, compare: Compare, next_number: int, latest: _Latest) -> None:
        self._view = view
        self._compare = compare
        self._first_number = next_number  # values from this number on are not in the database yet
        self.next_number = next_number
        self.latest = latest
        self._gone: set[int] = set()  # the labels of stored entries that this batch has deleted or moved
        self._fresh: dict[int, Entry] = {}  # the entries that this batch writes, by label
        self._labels: list[int] = []  # the labels in `_fresh`, sorted
        self._windows = _Windows()  # the windows that have been spread; all their stored labels are in `_gone`
        self._values: dict[int, bytes | None] = {}  # by number; None is a delete

    def after(self, label: int) -> Entry | None:
        """Like `_View.after`. A window that has been spread is skipped with one seek."""
        index = bisect_left(self._labels, label)
        fresh = self._fresh[self._labels[index]] if index < len(self._labels) else None
        stored = self._view.after(label)
        while stored is not None and stored.label in self._gone:
            window = self._windows.around(stored.label)
            if window is not None:
                stored = self._view.after(window.stop)
            else:
                stored = self._view.here() if self._view.iterator.next() else None
        return min((entry for entry in (fresh, stored) if entry is not None), default=None)

    def before(self, label: int) -> Entry | None:
        """Like `_View.before`, and the mirror image of `after`."""
        index = bisect_left(self._labels, label)
        fresh = self._fresh[self._labels[index - 1]] if index else None
        stored = self._view.before(label)
        while stored is not None and stored.label in self._gone:
            window = self._windows.around(stored.label)
            if window is not None:
                stored = self._view.before(window.start)
            else:
                stored = self._view.here() if self._view.iterator.prev() else None
        return max((entry for entry in (fresh, stored) if entry is not None), default=None)

    def put(self, key: bytes, value: bytes) -> None:
        # 1. A key that exists keeps its label and its value's number.
        entry, smaller, greater = _find(self, self._compare, key)
        if entry is not None:
            self._values[entry.number] = value
            if entry.key != key:  # the comparator takes other bytes for the same key, and the newest ones are kept
                self._remove(entry.label)
                self._place(Entry(entry.label, entry.number, key))
            return

        # 2. Find out whether the new key continues a sorted run.
        direction = _Direction.ELSEWHERE
        if smaller == self.latest.label:
            direction = _Direction.ASCENDING
        elif greater == self.latest.label:
            direction = _Direction.DESCENDING
        run = direction if direction is self.latest.direction else _Direction.ELSEWHERE

        # 3. Give it a label. If none is free between its neighbours, spread those first.
        label = _pick(smaller, greater, run)
        if label is None:
            moved = self._spread(greater if smaller == NO_SMALLER else smaller)
            label = _pick(moved.get(smaller, smaller), moved.get(greater, greater), run)
            assert label is not None  # a window leaves room beside each of its entries
        self._place(Entry(label, self.next_number, key))
        self._values[self.next_number] = value
        self.next_number += 1
        self.latest = _Latest(label, direction)

    def delete(self, key: bytes) -> None:
        entry, _, _ = _find(self, self._compare, key)
        if entry is None:
            return
        self._remove(entry.label)
        if entry.number >= self._first_number:  # this batch has added the key, so no value is stored yet
            del self._values[entry.number]
        else:
            self._values[entry.number] = None

    def _place(self, entry: Entry) -> None:
        self._fresh[entry.label] = entry
        insort(self._labels, entry.label)

    def _remove(self, label: int) -> None:
        if self._fresh.pop(label, None) is not None:
            del self._labels[bisect_left(self._labels, label)]
        else:
            self._gone.add(label)

    def _spread(self, label: int) -> dict[int, int]:
        """Spread the entries around `label` evenly over the smallest window that is not full.

        Return the new labels by the old ones."""
        # 1. Double the window, and collect the entries of each new half, until there are few enough.
        entries: list[Entry] = []
        start = end = label
        for bits in range(1, 8 * LABEL_BYTES + 1):
            width = 1 << bits
            base = label - label % width
            lower: list[Entry] = []
            entry = self.before(start)
            while entry is not None and entry.label >= base:
                lower.append(entry)
                entry = self.before(entry.label)
            entries[:0] = reversed(lower)
            entry = self.after(end)
            while entry is not None and entry.label < base + width:
                entries.append(entry)
                entry = self.after(entry.label + 1)
            start, end = base, base + width
            if len(entries) < 2 ** (bits // FULL_BITS):
                break
        else:
            raise UsageError(f"more than 2^{8 * LABEL_BYTES // FULL_BITS} keys cannot be ordered")

        # 2. Give them new labels. All are removed first, because a new label may be another entry's old one.
        for entry in entries:
            self._remove(entry.label)
        self._windows.add(range(start, end))
        distance = width // (len(entries) + 1)
        moved = {entry.label: start + place * distance for place, entry in enumerate(entries, 1)}
        for entry in entries:
            self._place(entry._replace(label=moved[entry.label]))
        return moved

    def batch(self, family: int) -> WriteBatch:
        """Return the engine's writes for all operations so far."""
        batch = WriteBatch()
        for label in self._gone - self._fresh.keys():
            batch.delete(_label_key(label), family)
        for entry in self._fresh.values():
            batch.put(_label_key(entry.label), entry.number.to_bytes(NUMBER_BYTES) + entry.key, family)
        for number, value in self._values.items():
            if value is None:
                batch.delete(_value_key(number), family)
            else:
                batch.put(_value_key(number), value, family)
        return batch


# -- the database, a snapshot, a position -----------------------------------------------------------------------------
class Order:
    """The ordered keys of an open database."""

    def __init__(self, db: DB, family: str, compare: Compare) -> None:
        self._db = db
        self._family = db.family(family)
        self._comparator = compare
        self._lock = interrupt_safe(threading.Lock())
        self._writer: int | None = None  # the id of the thread that holds the lock
        self._latest = _Latest()
        # Go on after the highest number of a stored value. The first byte of its engine key is VALUES.
        with self._family.iterator(VALUES) as it:
            self._next_number = int.from_bytes(it.key[1:]) + 1 if it.seek_last() else 0

    @property
    def closed(self) -> bool:
        return self._db.closed

    @property
    def path(self) -> str:
        return self._db.path

    def compare(self, a: bytes, b: bytes) -> int:
        """Return the sign of the comparator's answer. Raises ComparatorFailed."""
        try:
            answer = self._comparator(a, b)
            if answer > 0:
                return 1
            return -1 if answer < 0 else 0
        except BaseException as error:
            raise ComparatorFailed(error) from error

    def get(self, key: bytes, default: Any = None) -> Any:
        with self.snapshot() as snapshot:
            return snapshot.get(key, default)

    def put(self, key: bytes, value: bytes, *, sync: bool) -> None:
        self.write(((key, value),), sync=sync)

    def delete(self, key: bytes, *, sync: bool) -> None:
        self.write(((key, None),), sync=sync)

    def write(self, operations: Iterable[Operation], *, sync: bool) -> None:
        """Apply the operations atomically and in order."""
        me = threading.get_ident()
        if self._writer == me:
            raise UsageError("a comparator wrote to the database that called it", hint="a comparator only compares")
        with self._lock:
            self._writer = me
            try:
                with self._family.iterator(LABELS, VALUES) as it:
                    draft = _Draft(_View(it, self.path), self.compare, self._next_number, self._latest)
                    for key, value in operations:
                        if value is None:
                            draft.delete(key)
                        else:
                            draft.put(key, value)
                self._db.write(draft.batch(self._family.id), sync=False)
                self._next_number, self._latest = draft.next_number, draft.latest
            finally:
                self._writer = None
        if sync:
            self._db.sync()  # outside the lock: writers share it

    def snapshot(self) -> OrderSnapshot:
        return OrderSnapshot(self, self._db.snapshot(), self._family.name)

    def iterator(self, low: bytes | None, high: bytes | None, include_low: bool, include_high: bool) -> OrderPosition:
        return self.snapshot().iterator(low, high, include_low, include_high)

    def bounds(self, start: bytes | None, stop: bytes | None) -> tuple[bytes, bytes]:
        """Return the engine keys that bound the labels of start <= key < stop."""
        with self._family.iterator(LABELS, VALUES) as it:
            view = _View(it, self.path)
            low = self.first_label(view, start, include=True) if start is not None else 0
            high = self.first_label(view, stop, include=True) if stop is not None else SPACE
        return _label_key(low), _label_key(high)

    def compact(self, start: bytes | None, stop: bytes | None) -> None:
        """Compact the labels of start <= key < stop. Without bounds, compact the values too."""
        low, high = self.bounds(start, stop)
        if start is None and stop is None:
            self._family.compact()
        elif low < high:
            self._family.compact(low, high)

    @property
    def family_id(self) -> int:
        return self._family.id

    def first_label(self, view: _View, key: bytes, *, include: bool) -> int:
        """Return the label of the first entry at or after `key`. Without `include`, return the first one after it."""
        entry, _, greater = _find(view, self.compare, key)
        if entry is None:
            return greater
        return entry.label if include else entry.label + 1


class OrderSnapshot:
    """A consistent view of the ordered keys."""

    def __init__(self, order: Order, snapshot: Snapshot, family: str) -> None:
        self.order = order
        self.snapshot = snapshot
        self._entries = snapshot.family(family)

    @property
    def closed(self) -> bool:
        return self.snapshot.closed

    def close(self) -> None:
        self.snapshot.close()

    def __enter__(self) -> OrderSnapshot:
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()

    def get(self, key: bytes, default: Any = None) -> Any:
        with self._entries.iterator(LABELS, VALUES) as it:
            entry, _, _ = _find(_View(it, self.order.path), self.order.compare, key)
        return default if entry is None else self.value(entry)

    def value(self, entry: Entry) -> bytes:
        value = self._entries.get(_value_key(entry.number))
        if value is None:
            raise Corruption(
                f"value {entry.number} is missing: its key is there", path=self.order.path, found=entry.key
            )
        return value

    def iterator(self, low: bytes | None, high: bytes | None, include_low: bool, include_high: bool) -> OrderPosition:
        return OrderPosition(self, self._entries.iterator(LABELS, VALUES), low, high, include_low, include_high)


class OrderPosition:
    """The counterpart of `nokv.Iterator` for ordered keys. It is on an entry within the bounds, or invalid, and keeps
    its snapshot alive.

    Whenever `_entry` is not None, the engine's iterator is positioned on it."""

    def __init__(
        self,
        source: OrderSnapshot,
        iterator: Any,
        low: bytes | None,
        high: bytes | None,
        include_low: bool,
        include_high: bool,
    ) -> None:
        self._source = source
        self._iterator = iterator
        self._view = _View(iterator, source.order.path)
        self._entry: Entry | None = None
        order = source.order
        self._low = 0 if low is None else order.first_label(self._view, low, include=include_low)
        # `_high` is exclusive: it is the label of the first entry that is beyond the upper bound.
        self._high = SPACE if high is None else order.first_label(self._view, high, include=not include_high)

    def _move_to(self, entry: Entry | None) -> bool:
        """Make `entry` the current one if it is within the bounds. Return True if it is."""
        self._entry = entry if entry is not None and self._low <= entry.label < self._high else None
        return self._entry is not None

    def seek_first(self) -> bool:
        return self._move_to(self._view.after(self._low))

    def seek_last(self) -> bool:
        return self._move_to(self._view.before(self._high))

    def seek(self, key: bytes) -> bool:
        self._entry = None  # in case the comparator raises
        label = self._source.order.first_label(self._view, key, include=True)
        return self._move_to(self._view.after(max(label, self._low)))

    def next(self) -> bool:
        self._current()
        return self._move_to(self._view.here() if self._iterator.next() else None)

    def prev(self) -> bool:
        self._current()
        return self._move_to(self._view.here() if self._iterator.prev() else None)

    def _current(self) -> Entry:
        if self._entry is None:
            raise UsageError("the iterator is not on an entry")
        return self._entry

    @property
    def valid(self) -> bool:
        return self._entry is not None

    @property
    def key(self) -> bytes:
        return self._current().key

    @property
    def value(self) -> bytes:
        return self._source.value(self._current())

    @property
    def closed(self) -> bool:
        closed: bool = self._iterator.closed
        return closed

    def close(self) -> None:
        self._entry = None
        self._iterator.close()
