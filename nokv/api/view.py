"""What the three classes of typed views share: the codecs, and all steps of a call that do not wait.

A view keeps no data of its own. It encodes the arguments of a call, passes the call to its handle `raw`, and decodes
the result. Handles are classes of higher layers. Each states its `_kind`, which is "store", "family", "snapshot",
"transaction" or "batch", and has a few private methods for its views:

    _for_class(known)       a twin of the handle, whose puts keep the stored fields that a class lacks
    _modify(key, change)    applies a `Change` atomically (derived.py)
    _scan_index(query)      begins the scan of an index
    _summarize(plan, ...)   only if `_can_summarize`, like `_summarize_index`: lets the stores compute a summary
    _notes()                the encodings that views have written to the family, or None (encodings.py)
    _part_for(family)       a snapshot's view of a family, which must have the version that the handle has declared

`typed.py` adds the blocking methods, and `async_typed.py` those of asyncio.
"""

from __future__ import annotations  # noqa: TID251 - public signatures name types that are imported on demand

import contextlib
import itertools
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, Self, cast

from nokv._ext.typed.rows import Range, RowCodec
from nokv._ext.typed.within import TransactionFamily
from nokv.api.arguments import IN_MEMORY, as_bytes, check_same_database, copied, several
from nokv.api.derived import MISSING, Change, rewrite
from nokv.api.numeric import Addition, CounterFormat, converted, whole_number
from nokv.api.view_codecs import Codecs, codecs_for
from nokv.errors import NotFound, UsageError

if TYPE_CHECKING:
    from nokv.api.changes import ChangeCodec
    from nokv.api.declaring import Declared
    from nokv.api.questions import RowSource
    from nokv.api.schema.reading import FieldReads, Names
    from nokv.api.zones import ZoneCheck


INT_BYTES = 8
Leading = tuple[object, ...]
"""The first parts of a composite key, as a prefix or a bound of a range."""


class View[K, V]:
    """A handle with the codecs of its keys and values. `raw` is the handle itself."""

    def __init__(self, raw: Any, codecs: Codecs, declared: Declared | None = None, reader: Any = None) -> None:
        """A batch cannot read, so its view needs the `reader` that it will be written to."""
        self.raw = self._raw = raw
        self._reader = raw if reader is None else reader
        self._writes = raw if codecs.known is None or raw._kind == "snapshot" else raw._for_class(codecs.known)
        self._codecs = codecs
        self._codec: RowCodec[K, V] = codecs.rows
        self._zones = codecs.zones
        self._declared = declared

    def key_bytes(self, key: K) -> bytes:
        """Encode a key. Raise UsageError if the codec does not accept it."""
        return self._codec.key_bytes(key)

    def _keys(self, keys: Iterable[K]) -> list[bytes]:
        return self._codec.keys_bytes(several(keys))

    def _key_if_possible(self, key: object) -> bytes | None:
        """Encode a key, or return None if the view cannot have such a key. As in a dict, 2.0 finds the key 2."""
        try:
            return as_bytes(self._codec.key_bytes(cast(K, key)))
        except UsageError:
            if type(key) in (str, bytes, int):  # It has no other form.
                return None
        with contextlib.suppress(UsageError, RecursionError):
            return as_bytes(self._codec.key_bytes(converted(key, whole_number)))
        return None

    def value_bytes(self, value: V) -> bytes:
        """Encode a value. Raise UsageError if the codec does not accept it."""
        return self._codecs.unguarded.value_bytes(value)

    def _addition(self, by: object) -> Addition:
        """Return an increment that reads and writes its counter with the codec of the values."""
        codec = self._codec
        codec.note()  # A store of a cluster may add without this codec.
        known = CounterFormat.INT64 if self._codecs.has_int_values else None
        return Addition(by, codec.value_at, lambda total: as_bytes(codec.value_bytes(total), "value"), known)

    def value_of(self, data: bytes) -> V:
        """Decode a value. Raise SchemaMismatch if the codec does not accept it."""
        return cast(V, self._codecs.unguarded.value_at(None, data))

    def pair_of(self, pair: tuple[bytes, bytes]) -> tuple[K, V]:
        """Decode a key and its value."""
        return self._codecs.unguarded.pair_of(pair)

    def _pairs(
        self, pairs: Iterable[tuple[K, V]] | Mapping[K, V], options: Mapping[str, object]
    ) -> Iterable[tuple[bytes, bytes]]:
        """Encode the pairs: all at once, or as they are needed if `options` says that they are a non-atomic stream."""
        encoded = self._pair_stream(pairs)
        return list(encoded) if options.get("atomic", True) and type(encoded) is not list else encoded

    def _pair_stream(self, pairs: Iterable[tuple[K, V]] | Mapping[K, V]) -> Iterable[tuple[bytes, bytes]]:
        """Encode the pairs of a list or a dict at once, and those of any other iterable as they are needed."""
        items: Any = pairs.items() if isinstance(pairs, Mapping) else pairs
        encoded = map(self._codec.pair_bytes, items)
        return list(encoded) if isinstance(items, IN_MEMORY) else encoded

    def _zone_check(self, reader: Any, wanted: Range, options: Mapping[str, Any]) -> ZoneCheck | None:
        """Return the check that a range must pass against the keys of `reader`, or None if it has no datetime."""
        if self._zones is None:
            return None
        return self._zones.begin(reader, (wanted.start, wanted.end, wanted.after), wanted.prefix, options)

    def _blocking_scan(self, wanted: Range, options: dict[str, Any], handle: Any) -> Any:
        """Check a range against a blocking handle, and begin its scan there."""
        if self._zones is not None and (check := self._zone_check(handle, wanted, options)) is not None:
            check.run()
        return wanted.scan(handle, options)

    def _row_source(self, start: Any, end: Any, prefix: Any, records: bool, options: Mapping[str, Any]) -> RowSource:
        return partial(self._blocking_scan, self._codec.range(start, end, prefix), {**options, "values": records})

    def _field_reads(self) -> FieldReads:
        return self._codecs.reads

    def _item_decoder(self, fields: Names | None, options: dict[str, Any]) -> Callable[[Any], Any]:
        """Return the function that decodes the items of a scan, and change its options into those for the handle."""
        if not options["values"]:
            if fields is not None:
                raise UsageError("a scan without values yields the keys", hint="leave out fields= or values=")
            return self._codec.key_of
        keys, options["keys"] = options["keys"], True  # The error for a value that cannot be decoded names its key.
        if fields is not None:
            return self._codecs.reads.decoder(fields, keys=bool(keys))
        return self._codec.pair_of if keys else self._codec.value_of_pair

    # -- the changes that `_modify` applies ---------------------------------------------------------------------------
    def _taking(self, key: K, default: Any) -> Change[Any]:
        def take(stored: bytes, data: bytes | None) -> tuple[None, Any]:
            if data is not None:
                return None, self._codec.value_at(stored, data)
            if default is MISSING:
                raise NotFound(f"no key {key!r}")
            return None, default

        return take

    def _take_item(self, stored: bytes, data: Any) -> tuple[None, tuple[K, V]]:
        return None, self._codec.pair_of((stored, data))

    def _keeping(self, default: Any, *, encodes_now: bool) -> Change[V]:
        """With asyncio the default is encoded at the call, because other tasks may change it later."""
        encoded: bytes | UsageError | None = None
        if encodes_now:
            try:
                encoded = copied(self._codec.value_bytes(default))
            except UsageError as error:  # A default that cannot be stored matters only for a missing key.
                encoded = error

        def keep(stored: bytes, data: bytes | None) -> tuple[bytes, V]:
            if data is not None:
                return data, self._codec.value_at(stored, data)
            if isinstance(encoded, UsageError):
                raise encoded
            return self._codec.value_bytes(default) if encoded is None else encoded, default

        return keep

    def _patching(self, key: K, fields: Mapping[str, Any]) -> Change[V]:
        self._check_can_read("patch")
        patched = self._codecs.patcher.function_for(fields)

        def patch(stored: bytes, data: bytes) -> tuple[bytes, V]:
            record = patched(self._codec.value_at(stored, data), fields)
            value = as_bytes(self._codec.value_bytes(record), "value")
            return value, self._codec.value_at(stored, value)  # as a later read returns it

        return partial(rewrite, patch, key)

    def _check_can_read(self, method: str) -> None:
        if self.raw._kind == "batch":
            raise UsageError(
                f"{method} reads the stored record, which a batch cannot do", hint="use a transaction, or put"
            )

    def _declaration(self, method: str) -> Declared:
        if self._declared is None:
            raise UsageError(
                f"{method} needs the view of a declared family", hint="db.declare(name, key=..., value=...)"
            )
        return self._declared

    def _whole_declaration(self, method: str) -> Declared:
        """Like `_declaration`, for a method that works in transactions of its own."""
        if self.raw._kind != "family" and self._declared is not None:
            raise UsageError(
                f"{method} cannot be a part of a {self.raw._kind}", hint="call it on the result of declare"
            )
        return self._declaration(method)

    # -- other handles ------------------------------------------------------------------------------------------------
    def _watched_range(self, prefix: object) -> Range:
        """Return the range for a watcher. Raise UsageError if the handle has none."""
        if self.raw._kind not in ("store", "family"):
            raise UsageError("a transaction, a batch or a snapshot cannot be watched", hint="watch a store or a family")
        return self._codec.range(None, None, prefix)

    def _change_codec(self) -> ChangeCodec[K, V]:
        from nokv.api.changes import ChangeCodec

        def value_of_this_version(key: bytes | None, data: bytes) -> V:
            self.raw._check_version()
            return self._codec.value_at(key, data)

        value_at = self._codec.value_at if self._declared is None else value_of_this_version
        return ChangeCodec(self._codec.key_bytes, self._codec.key_of, value_at)

    def _inside[W: View[Any, Any]](self, kind: type[W], handle: Any) -> W:
        """Return a view of this family in a transaction, a batch or a snapshot."""
        raw, own_kind, other_kind = self.raw, self.raw._kind, getattr(handle, "_kind", None)
        is_whole = other_kind in ("transaction", "batch", "snapshot") and type(handle) is not TransactionFamily
        if own_kind not in ("store", "family") or not is_whole:
            raise UsageError(
                "within() takes a view of a store or a family into a transaction, a batch or a snapshot",
                hint="db.typed(...).within(txn)",
            )
        check_same_database(raw, handle)
        if own_kind == "family":
            handle = handle._part_for(raw) if other_kind == "snapshot" else TransactionFamily(handle, raw)
        return kind(handle, self._codecs, self._declared, raw if other_kind == "batch" else None)

    def _beside(self, handle: Any) -> Self:
        """Return a view of another family with the same types."""
        return type(self)(handle, codecs_for(handle, *self._codecs.kinds))

    def _chosen_by(self, options: Any) -> Self:
        """Take the option `family` out of those of a transaction's call, and return the view of that family."""
        if self.raw._kind not in ("transaction", "batch"):
            raise TypeError(f"only a transaction or a batch takes the argument 'family', and not a {self.raw._kind}")
        family = options.pop("family")
        return self if type(self.raw) is TransactionFamily else self._beside(TransactionFamily(self.raw, family))

    def _whole(self) -> Any:
        """Return the handle that has the other families."""
        return self.raw.whole if type(self.raw) is TransactionFamily else self.raw

    def __repr__(self) -> str:
        return f"<typed {self.raw!r}>"


def updated_pairs(other: Any, more: Mapping[str, Any]) -> Iterable[Any]:
    """Return the pairs that the arguments of a view's `update` stand for."""
    items = other.items() if hasattr(other, "items") else other
    return [*items, *more.items()] if isinstance(items, IN_MEMORY) else itertools.chain(items, more.items())
