"""Keys and entries of a cache as bytes. See docs/internals/formats/cache.md.

A key must have the same bytes in every process, which a pickle does not. So text and bytes are stored as they are, and
any other key as a Python literal with its sets and dicts sorted. A value only has to come back equal and with its type.
It is a head and a body, which is JSON unless the value is bytes, text or an integer, or the program has a serializer.

Modules that only some keys and values need are imported on first use, because a short program pays for each import.
"""

import struct
from binascii import a2b_base64, b2a_base64
from collections.abc import Callable, Collection, Iterable
from functools import cache, partial
from itertools import chain
from typing import TYPE_CHECKING, Any

from nokv.api.numeric import python_scalar
from nokv.cache.classes import class_name
from nokv.cache.objects import COLUMNS, UnknownClass, Use, column_parts, describe, numpy_parts, restore
from nokv.errors import Corruption, UsageError

if TYPE_CHECKING:
    import ast

MISSING: Any = object()  # the default of a read, by which a caller tells a miss from a stored None

# The kinds of entries. The high four bits are the format's version.
BYTES, TEXT, INTEGER, JSON, PICKLE, SERIALIZED, RECORD, KEYED = range(0x10, 0x18)
DETAILED = 0x08  # set in the kind if an expiry and a tag follow the head
HEAD = struct.Struct("<BI")  # kind, access time
DETAILS = struct.Struct("<QI")  # expiry in Unix ms or 0, length of the tag
NUMBER = struct.Struct("<q")  # the mode of a record, or the length of a long key
HEAD_BYTES, DETAILS_BYTES, NUMBER_BYTES = HEAD.size, DETAILS.size, NUMBER.size
PICKLE_PROTOCOL = 5
SCALARS = frozenset({str, bytes, int, float, bool, type(None)})
_JSON_SCALARS = SCALARS - {bytes}
COLUMN_ROWS_MIN = 16  # this many floats, or objects of one dataclass, are stored as columns
METHODS = (("dumps", "loads"), ("encode", "decode"), ("dump_json", "validate_json"))  # of a program's serializer
_COLLECTIONS: dict[str, Any] = {"tuple": tuple, "set": set, "frozenset": frozenset, "dict": dict}
_MALFORMED = (LookupError, ValueError, TypeError, ArithmeticError, AttributeError, RecursionError, struct.error)


class Malformed(Corruption):
    """One key or entry cannot be decoded, although the store that holds it is intact."""


class Serializer:
    """The functions for objects that the cache cannot encode itself. `kind` is PICKLE or SERIALIZED."""

    def __init__(self, kind: int, dumps: Callable[[Any], bytes | str], loads: Callable[[bytes], Any]) -> None:
        self.kind = kind
        self._dumps = dumps
        self.loads = loads

    def dumps(self, value: Any) -> bytes:
        data = self._dumps(value)
        return data.encode() if isinstance(data, str) else bytes(data)


class Record:
    """A value in the form that a `Disk` of nokv.compat.diskcache gave it. Only a `Disk` can interpret `mode`."""

    def __init__(self, mode: int, value: Any) -> None:
        self.mode = mode
        self.value = value


class Pickled:
    """A pickle that is stored as it is. Reading the entry loads it, if the reader allows that."""

    def __init__(self, data: bytes) -> None:
        self.data = data


class Exact:
    """A value whose scalars of numpy are stored with their own types, and not as their Python equals."""

    def __init__(self, value: Any) -> None:
        self.value = value


def make_serializer(given: Any) -> Serializer | None:
    """Interpret the argument `serializer` of a cache."""
    if not isinstance(given, str):
        for dumps, loads in METHODS:
            if hasattr(given, dumps) and hasattr(given, loads):
                return Serializer(SERIALIZED, getattr(given, dumps), getattr(given, loads))
    elif given == "json":
        return None
    elif given == "pickle":
        import pickle

        return Serializer(PICKLE, partial(pickle.dumps, protocol=PICKLE_PROTOCOL), pickle.loads)
    raise UsageError(f"unknown serializer {given!r}", hint='"json", "pickle", or an object with dumps and loads')


# -- keys -------------------------------------------------------------------------------------------------------------
def stable_repr(value: Any, serializer: Serializer | None = None) -> str:
    """Return a text that is the same for equal values in every process. Raises UsageError for unsupported types."""
    try:
        return _repr(value, serializer, texts={})
    except RecursionError:
        message = f"this {type(value).__name__} contains itself or is nested too deeply to be part of a cache key"
        raise UsageError(message, hint="use a simpler key") from None


def _repr(value: Any, serializer: Serializer | None, texts: dict[int, tuple[object, str]]) -> str:
    """Do the work of `stable_repr`.

    Many objects may refer to one large set, so each set is encoded only once. `texts` has the results by id."""
    # 1. The built-in types
    kind = type(value)
    if kind in SCALARS:
        return repr(value)
    inner = partial(_repr, serializer=serializer, texts=texts)
    if kind is tuple or kind is list:
        items = "".join([f"{item!r}," if type(item) in SCALARS else f"{inner(item)}," for item in value])
        return f"({items})" if kind is tuple else f"[{items}]"
    if kind is dict:
        return "{" + ",".join(sorted(f"{inner(key)}:{inner(item)}" for key, item in value.items())) + "}"
    if kind is set or kind is frozenset:
        if id(value) not in texts:
            members = ",".join(sorted(map(inner, value)))
            literal = "{" + members + "}" if value else "set()"
            texts[id(value)] = value, literal  # the set is kept alive, so that no other object gets its id
        _, text = texts[id(value)]
        return text
    if serializer is None and (plain := python_scalar(value)) is not value:
        return inner(plain)

    # 2. The classes that objects.py can take apart
    try:
        if (described := describe(value, Use.KEY, records=serializer is None)) is not None:
            type_name, parts = described
            return type_name + inner(tuple(parts))
    except Exception:  # a serializer may raise anything
        # A class with its own `__getstate__` may leave out the attribute that pickle has just refused.
        if serializer is None or serializer.kind != PICKLE or not _chooses_state(kind):
            raise

    # 3. Any other object is identified by what the serializer makes of it.
    if serializer is None:
        raise UsageError(
            f"a {kind.__name__} cannot be part of a cache key",
            hint="use the standard types, or open the cache with a serializer",
        )
    return "serialized" + inner((serializer.kind, class_name(kind), serializer.dumps(value)))


def _chooses_state(kind: type) -> bool:
    """Return True if the program has told pickle what the state of this class is."""
    method = getattr(kind, "__getstate__", None)
    # A frozen dataclass with slots gets a method that saves only its fields.
    return method is not object.__getstate__ and getattr(method, "__module__", None) != "dataclasses"


def encode_key(key: Any, serializer: Serializer | None = None) -> bytes:
    """Return a key or a tag as bytes: `s` and its text, `b` and its bytes, or `r` and its `stable_repr`."""
    if isinstance(key, str):
        return b"s" + key.encode(errors="surrogatepass")
    if type(key) is bytes:
        return b"b" + key
    if serializer is None and isinstance(key, bytes) and type(plain := python_scalar(key)) is bytes:
        return b"b" + plain
    return b"r" + stable_repr(key, serializer).encode()


def decode_key(data: bytes, serializer: Serializer | None = None) -> Any:
    """Return the key or the tag that `encode_key` has encoded. Raises Malformed and UsageError."""
    if data[:1] == b"b":
        return data[1:]
    try:
        text = data[1:].decode(errors="surrogatepass")
        if data[:1] == b"s":
            return text
        if text.isdigit():  # the usual `stable_repr`, which needs no parser
            return int(text)
        import ast

        return _from_repr(ast.parse(text, mode="eval").body, serializer)
    except UsageError:
        raise
    except (SyntaxError, *_MALFORMED) as error:
        raise Malformed(f"a cache key is malformed: {error}", hint="clear the cache") from None


def _from_repr(node: ast.expr | None, serializer: Serializer | None) -> Any:
    """Evaluate a result of `stable_repr`. Sets become frozensets, so that a key that was hashable still is."""
    import ast

    inner = partial(_from_repr, serializer=serializer)
    match node:
        case ast.Tuple(items):
            return tuple(map(inner, items))
        case ast.List(items):
            return list(map(inner, items))
        case ast.Dict(keys, items):
            return dict(zip(map(inner, keys), map(inner, items), strict=True))
        case ast.Set(items) | ast.Call(ast.Name("set"), items):
            return frozenset(map(inner, items))
        case ast.Call(ast.Name("serialized"), [kind, _, data]):
            return _load(inner(kind), inner(data), serializer)
        case ast.Call(ast.Name(name), items):
            return restore(name, list(map(inner, items)))
        case ast.UnaryOp(ast.USub(), operand):
            return -inner(operand)
        case ast.Name(name):  # inf or nan
            return float(name)
        case ast.Constant(value):
            return value
    raise ValueError("it is not a literal")


# -- entries ----------------------------------------------------------------------------------------------------------
def encode_entry(
    value: Any,
    access_time: int,
    expires_ms: int,
    tag: bytes,
    serializer: Serializer | None,
    key: bytes = b"",
) -> bytes:
    """Return an entry. It includes `key` if that is given, which is for a key that is too long to be the name."""
    kind = type(value)
    if key:
        code, body = KEYED, NUMBER.pack(len(key)) + key + _inner_entry(value, serializer)
    elif kind is bytes:
        code, body = BYTES, value
    elif kind is str:
        code, body = TEXT, value.encode(errors="surrogatepass")
    elif kind is int:
        code, body = INTEGER, b"%x" % value
    elif kind is Record:
        code, body = RECORD, NUMBER.pack(value.mode) + _inner_entry(value.value, None)
    elif kind is Pickled:
        code, body = PICKLE, value.data
    elif serializer and kind not in SCALARS:
        code, body = serializer.kind, serializer.dumps(value)
    else:
        dumps, _ = _json()
        tree = _JsonWriter(exact=kind is Exact).tree(value.value if kind is Exact else value)
        code, body = JSON, dumps(tree).encode(errors="surrogatepass")
    if expires_ms or tag:
        return b"".join((HEAD.pack(code | DETAILED, access_time), DETAILS.pack(expires_ms, len(tag)), tag, body))
    return HEAD.pack(code, access_time) + body


def _inner_entry(value: Any, serializer: Serializer | None) -> bytes:
    """Return the entry inside a KEYED or RECORD one. Only the outer entry has an access time, an expiry and a tag."""
    return encode_entry(value, access_time=0, expires_ms=0, tag=b"", serializer=serializer)


def renewed(entry: bytes, access_time: int, expires_ms: int) -> bytes:
    """Return the entry with another access time and expiry. Its value is not decoded."""
    _, tag = entry_details(entry)
    body = _body(entry)
    return b"".join((HEAD.pack(entry[0] | DETAILED, access_time), DETAILS.pack(expires_ms, len(tag)), tag, body))


def entry_details(entry: bytes) -> tuple[int, bytes]:
    """Return the expiry in Unix ms, or 0, and the encoded tag, or b""."""
    tag_start = HEAD_BYTES + DETAILS_BYTES
    if len(entry) < tag_start or not entry[0] & DETAILED:
        return 0, b""
    expires_ms, tag_size = DETAILS.unpack_from(entry, HEAD_BYTES)
    return expires_ms, entry[tag_start : tag_start + tag_size]


def _body(entry: bytes) -> bytes:
    """Return the part of an entry after its head, its expiry and its tag."""
    if not entry or not entry[0] & DETAILED:
        return entry[HEAD_BYTES:]
    _, tag = entry_details(entry)
    return entry[HEAD_BYTES + DETAILS_BYTES + len(tag) :]


def long_key(entry: bytes) -> bytes:
    """Return the encoded key that a KEYED entry includes."""
    body = _body(entry)
    key_size = int.from_bytes(body[:NUMBER_BYTES], "little")
    return body[NUMBER_BYTES : NUMBER_BYTES + key_size]


def decode_value(entry: bytes, serializer: Serializer | None) -> Any:
    """Return the value of an entry. Raises Malformed, UnknownClass, UsageError if the entry needs another serializer,
    and the errors of the serializer."""
    try:
        # 1. Find the kind and the start of the value. The body of a KEYED entry is a key and then another entry.
        code, start = entry[0], HEAD_BYTES
        while True:
            if code & DETAILED:
                _, tag_size = DETAILS.unpack_from(entry, start)
                code ^= DETAILED
                start += DETAILS_BYTES + tag_size
            if code != KEYED:
                break
            (key_size,) = NUMBER.unpack_from(entry, start)
            inner = start + NUMBER_BYTES + abs(key_size)  # a damaged, negative size must not lead back into a loop
            code, start = entry[inner], inner + HEAD_BYTES

        # 2. Decode it. A serializer's errors are the program's to see, so it is called outside this block.
        if code == BYTES:
            return entry[start:]
        if code == TEXT:
            return entry[start:].decode("utf-8", "surrogatepass")
        if code == INTEGER:
            return int(entry[start:], 16)
        if code == JSON:
            _, loads = _json()
            return loads(entry[start:].decode("utf-8", "surrogatepass"))
        if code == RECORD:
            (mode,) = NUMBER.unpack_from(entry, start)
            return Record(mode, decode_value(entry[start + NUMBER_BYTES :], serializer=None))
    except UnknownClass:
        raise
    except _MALFORMED as error:
        raise Malformed(f"a cache entry is malformed: {error}", hint="delete it, or clear the cache") from None
    return _load(code, entry[start:], serializer)


def _load(kind: int, data: bytes, serializer: Serializer | None) -> Any:
    """Restore what a serializer of this kind has written. Raises UsageError if the cache has another one."""
    if serializer and serializer.kind == kind:
        return serializer.loads(data)
    if kind == PICKLE:
        raise UsageError("this cache entry is a pickle", hint='pass serializer="pickle" if you trust all writers')
    if kind == SERIALIZED:
        raise UsageError("a program's own serializer wrote this cache entry", hint="pass the same serializer=")
    raise Malformed("a cache entry has an unknown format", found=kind, hint="delete it, or clear the cache")


class _JsonWriter:
    """Gives values a form for JSON. Types that JSON lacks become {"": [type name, content]}, so that every value is
    restored exactly. Only with `exact` does that hold for a scalar of numpy."""

    def __init__(self, *, exact: bool) -> None:
        self.exact = exact

    def tree(self, value: Any) -> Any:
        kind = type(value)
        if kind is bytes:
            return {"": ["bytes", _base64(value)]}
        if kind in SCALARS:
            return value
        if kind is list:
            return self._list(value)
        if kind is dict:
            return self._dict(value)
        if kind in _COLLECTIONS.values():
            return {"": [kind.__name__, self._list(list(value))]}
        if (described := describe(value)) is not None:
            type_name, parts = described
            return {"": [type_name, self._list(parts)]}
        if self.exact and (scalar := numpy_parts(value)) is not None:
            return {"": ["numpy", self._list(scalar)]}
        if (plain := python_scalar(value)) is not value:
            return self.tree(plain)
        raise UsageError(
            f"a {kind.__name__} cannot be stored in this cache",
            hint='store the standard types, or open the cache with serializer="pickle" or a serializer of your own',
        )

    def _list(self, items: list[Any]) -> Any:
        """The items of a list are usually alike, and then need no Python call each."""
        kinds = set(map(type, items))
        if kinds == {float} and len(items) >= COLUMN_ROWS_MIN:
            return {"": ["floats", [_base64(struct.pack(f"<{len(items)}d", *items))]]}
        if kinds <= _JSON_SCALARS or (kinds == {list} and _are_plain(chain.from_iterable(items))):
            return items
        has_names = kinds == {dict} and _are_names(chain.from_iterable(items))
        if has_names and _are_plain(chain.from_iterable(map(dict.values, items))):
            return items
        return self._columns(items) or [self.tree(item) for item in items]

    def _dict(self, pairs: dict[Any, Any]) -> Any:
        if columns := self._columns(pairs.values()):
            return {"": ["keyed", [self._list(list(pairs)), columns]]}
        if not _are_names(pairs):
            return {"": ["dict", self._list(list(map(list, pairs.items())))]}
        return pairs if _are_plain(pairs.values()) else {key: self.tree(item) for key, item in pairs.items()}

    def _columns(self, items: Collection[Any]) -> dict[str, Any] | None:
        """Return the form of many objects of one dataclass, or None for any other items."""
        if len(items) < COLUMN_ROWS_MIN or len(set(map(type, items))) != 1:
            return None
        parts = column_parts(list(items))
        return None if parts is None else {"": [COLUMNS, self._list(parts)]}


def _are_plain(items: Iterable[Any]) -> bool:
    """Return True if JSON has each of these items as it is."""
    return _JSON_SCALARS.issuperset(map(type, items))


def _are_names(keys: Iterable[Any]) -> bool:
    """Return True if JSON objects can have these keys. The empty one marks the other types."""
    names = list(keys)
    return set(map(type, names)) <= {str} and all(names)


def _base64(data: bytes) -> str:
    return b2a_base64(data, newline=False).decode()


def _from_json(fields: dict[str, Any]) -> Any:
    if "" not in fields:
        return fields
    name, content = fields[""]
    if name == "bytes":
        return a2b_base64(content)
    if name == "floats":
        data = a2b_base64(*content)
        return list(struct.unpack(f"<{len(data) // NUMBER_BYTES}d", data))
    if name == "keyed":
        keys, items = content
        return dict(zip(keys, items, strict=True))
    return _COLLECTIONS[name](content) if name in _COLLECTIONS else restore(name, content)


@cache
def _json() -> tuple[Callable[[Any], str], Callable[[str], Any]]:
    """Return the functions `dumps` and `loads` for the JSON of entries."""
    import json

    # Escapes would turn two lone surrogates in a row into one character.
    encoder = json.JSONEncoder(separators=(",", ":"), ensure_ascii=False)
    return encoder.encode, json.JSONDecoder(object_hook=_from_json).decode
