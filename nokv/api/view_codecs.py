"""The codecs of a typed view, and what else follows from the types of its keys and values alone."""

import functools
import weakref
from typing import TYPE_CHECKING, Any

from nokv._ext.typed.rows import RowCodec
from nokv.api.aliases import without_alias
from nokv.api.arguments import copied
from nokv.api.codecs import key_codec, value_codec
from nokv.api.encodings import Guard, Note, Notes
from nokv.api.refusals import Refusals

if TYPE_CHECKING:
    from nokv._ext.typed.kinds import Kind
    from nokv.api.schema.patching import Patcher
    from nokv.api.schema.reading import FieldReads
    from nokv.api.zones import ZoneRule

NOTED_MAX = 32
"""A family keeps the codecs of this many kinds of views."""


class Codecs:
    """The codecs for one type of keys and one of values. They have no state, so any views may share them.

    `key_fields` is None unless they are for a declared family."""

    def __init__(self, key: Any, value: Any, key_fields: tuple[str, ...] | None = None) -> None:
        self.kinds = key, value
        self._key_fields = key_fields or ()
        keys, values = key_codec(key), value_codec(value)
        self.has_int_values = values.encoding == "int"
        self.known: Kind | None = None
        """The fields that the class of the values has. A put must keep all others that are stored."""
        if values.is_record:
            from nokv.api.schema.classes import known_fields
            from nokv.api.schema.unknown import decoder_for

            self.known = known_fields(value)
            if self.known is not None:
                values = values._replace(
                    decode=decoder_for(self.known, values.decode, is_declared=key_fields is not None)
                )
        refusals = Refusals(keys.decode, without_alias(value), is_declared=key_fields is not None)
        self._parts = keys, values, refusals, copied
        self.unguarded: RowCodec[Any, Any] = RowCodec(*self._parts)
        self.rows = self.unguarded
        self.zones: ZoneRule | None = None
        if keys.find_times is not None:
            from nokv.api import zones

            self.zones = zones.ZoneRule(keys.find_times, keys.decode)

    def noted_in(self, notes: Notes | None) -> Codecs:
        """Return the same codecs for one family, whose notes on encodings they keep and obey."""
        if notes is None:
            return self
        found: Codecs | None = notes.codecs.get(self)
        if found is None:
            if len(notes.codecs) >= NOTED_MAX:
                notes.codecs.clear()
            keys, values, *_ = self._parts
            found = notes.codecs[self] = object.__new__(Codecs)
            vars(found).update(
                vars(self), rows=RowCodec(*self._parts, Guard(notes, Note(keys.encoding, values.encoding)))
            )
        return found

    @functools.cached_property
    def reads(self) -> FieldReads:
        from nokv.api.schema.layouts import key_layout, value_layout
        from nokv.api.schema.model import Schema
        from nokv.api.schema.reading import FieldReads

        key, value = self.kinds
        return FieldReads(Schema(key_layout(key), value_layout(value), self._key_fields), self.unguarded)

    @functools.cached_property
    def patcher(self) -> Patcher:
        from nokv.api.schema.patching import Patcher

        return Patcher(self.reads.paths.schema.value.type)


_codecs_in_use: weakref.WeakValueDictionary[object, Codecs] = weakref.WeakValueDictionary()
"""By the ids of the two types, which each entry keeps alive. A view in a transaction thus finds those of its origin."""


def codecs_for(handle: Any, key: Any, value: Any) -> Codecs:
    """Return the codecs of `handle.typed(key=key, value=value)`."""
    ids = (tuple(map(id, key)) if type(key) is tuple else id(key)), id(value)  # A tuple is often made for one call.
    codecs = _codecs_in_use.get(ids)
    if codecs is None:
        codecs = _codecs_in_use[ids] = Codecs(key, value)
    return codecs.noted_in(handle._notes())
