"""What a cache keeps in its directory besides the database: its generations and its label.

Generation 0 is the database in the directory itself. A damaged one is replaced by the next, in a folder (healing.py).
The label is a file with a copy of the size limits, because they are needed before the database is open, and when it
cannot be opened.

See docs/internals/formats/cache.md.
"""

import contextlib
import os
from functools import partial
from itertools import chain
from typing import Any

from nokv._ext.base.crc32c import crc32c
from nokv.api.arguments import successor
from nokv.cache.codec import Malformed, decode_value, encode_entry
from nokv.cache.keyspace import MARK
from nokv.cache.placement import FAMILY
from nokv.cache.settings import Settings, decode_settings, limit_of
from nokv.cache.sweeper import stored_access_time
from nokv.engine import cache_api
from nokv.engine.directory.contents import CACHE_LABEL, CACHE_LABEL_MAGIC
from nokv.env.descriptors import fill_standard_descriptors
from nokv.env.files import OsFiles

GENERATION = "nokv-generation-"
LABEL_BYTES_MAX = 1 << 20
LIMITS = ("size_limit", "eviction_policy", "cull_limit")  # the settings that decide about eviction
ENTRY_HEADS = (b"eb", b"eh", b"er", b"es")  # "e" for an entry, and the kind of its key: bytes, hash, repr or text


def generation_path(location: str, number: int) -> str:
    """Return the directory of a generation. The checksum in its name shows that we made it."""
    return f"{location}/{GENERATION}{number}-{crc32c(b'%d' % number):08x}" if number else location


def generations(location: str) -> list[int]:
    """Return the numbers of the generations that may exist, in rising order."""
    found = [0]
    with contextlib.suppress(OSError):  # the open reports it
        for name in os.listdir(location):
            digits, _, _checksum = name.removeprefix(GENERATION).partition("-")
            if name.startswith(GENERATION) and digits.isdecimal():
                path = generation_path(location, int(digits))
                if path == f"{location}/{name}" and os.path.isdir(path) and not os.path.islink(path):
                    found.append(int(digits))
    return sorted(found)


class Label:
    """The label of a directory. One that is missing or damaged has no limits."""

    def __init__(self, location: str) -> None:
        self.location = location
        self._path = f"{location}/{CACHE_LABEL}"
        self.limits: dict[str, Settings] = {}  # by namespace
        self.other_data = False  # the database holds more than these caches
        self._saved = b""  # the content of the file when it was read
        fill_standard_descriptors()
        with contextlib.suppress(OSError), open(os.open(self._path, os.O_RDONLY | os.O_NONBLOCK), "rb") as file:
            self._saved = file.read(LABEL_BYTES_MAX)
        self.decode(self._saved)

    def decode(self, data: bytes) -> None:
        """Adopt the content of a label's file, unless it is damaged."""
        head_bytes = len(CACHE_LABEL_MAGIC) + 4  # with the checksum
        head, body = data[:head_bytes], data[head_bytes:]
        if head == CACHE_LABEL_MAGIC + crc32c(body).to_bytes(4, "little"):
            with contextlib.suppress(Malformed, ValueError, TypeError, AttributeError, OverflowError):
                limits, other_data, _ = decode_value(body, serializer=None)
                for settings in limits.values():
                    limit_of(settings)  # raises if they are malformed
                self.limits, self.other_data = limits, bool(other_data)

    def encode(self) -> bytes:
        fields = [self.limits, self.other_data, True]  # The last one keeps release 0.10.0 from removing generation 0.
        body = encode_entry(fields, access_time=0, expires_ms=0, tag=b"", serializer=None)
        return CACHE_LABEL_MAGIC + crc32c(body).to_bytes(4, "little") + body

    def note(self, namespace: str, settings: Settings) -> None:
        """Copy the limits from the settings of one cache. `save` writes them."""
        self.limits[namespace] = {key: settings[key] for key in LIMITS if key in settings}

    @property
    def must_keep(self) -> bool:
        """Whether the database holds something that may not be lost."""
        return self.other_data or any(limit_of(settings) is None for settings in self.limits.values())

    def save(self) -> None:
        """Write the label if it has changed. It is only a copy, so a failure or another file of its name is ignored."""
        if (data := self.encode()) == self._saved and os.path.exists(self._path):
            return
        from nokv.env.ownership import begins_with
        from nokv.env.whole import write_synced

        files, temporary = OsFiles(), f"{self._path}.{os.urandom(8).hex()}"
        with contextlib.suppress(OSError):
            if not os.path.lexists(self._path) or begins_with(files, self._path, CACHE_LABEL_MAGIC):
                try:
                    write_synced(temporary, data, files)
                    files.rename(temporary, self._path)
                except OSError:
                    files.remove(temporary)


def is_entry(key: bytes) -> bool:
    """Return True if a key of the database has the form of a cache's entry."""
    _namespace, _, name = key.partition(b"/")
    return name.startswith(ENTRY_HEADS)


def survey(db: Any) -> tuple[dict[str, Settings | None], bool]:
    """Return the caches in a database, and whether it holds anything else. A cache of release 0.3.0 has no settings. It
    gets the defaults if it has been swept, which shows that it has a size limit, and None otherwise."""
    unmarked, other_keys = _unmarked_prefixes(db)
    keyspaces, other_families = marked_keyspaces(db)
    places = [(db, prefix) for prefix in unmarked]
    places += [(keyspace, prefix) for keyspace in keyspaces for prefix in marked_prefixes(keyspace)]
    caches: dict[str, Settings | None] = {}
    for keyspace, prefix in places:
        # The row "c" has a cache's settings, and "s" the state of its eviction.
        settings = decode_settings(keyspace.get(prefix + b"c"))
        if settings is None and stored_access_time(keyspace.get(prefix + b"s")) is not None:
            settings = {}
        namespace = prefix.removeprefix(MARK).removesuffix(b"/").decode(errors="replace")
        if caches.get(namespace) is None:  # An interrupted conversion leaves rows in two places.
            caches[namespace] = settings
    return caches, other_keys or other_families


def marked_keyspaces(db: Any) -> tuple[list[Any], bool]:
    """Return the plain family and that of the caches, and whether a named family is or holds anything else.

    The content decides, because a repair gives a family another name if the manifest is lost."""
    keyspaces, has_others = [db], False
    for name in cache_api.family_names(db):
        family = db.family(name)
        if holds_only_marked(family) and (name == FAMILY or list(family.scan(values=False, limit=1))):
            keyspaces.append(family)
        else:
            has_others = True
    return keyspaces, has_others


def holds_only_marked(keyspace: Any) -> bool:
    """Return True if all keys of a family begin with the mark of the caches."""
    before = keyspace.scan(None, MARK, values=False, limit=1)
    after = keyspace.scan(successor(MARK), values=False, limit=1)
    return next(before, None) is None and next(after, None) is None


def marked_prefixes(db: Any) -> list[bytes]:
    """Return the key prefixes of the caches in a family, except for those in the layout of release 0.4.0."""
    prefixes: list[bytes] = []
    start, end = MARK, successor(MARK)
    while keys := list(db.scan(start, end, values=False, limit=1)):
        (key,) = keys
        marked_namespace, _, _ = key.partition(b"/")
        prefixes.append(marked_namespace + b"/")
        # Skip the other keys of this cache. A key without a slash is not under its prefix, but must be passed too.
        start = max(successor(prefixes[-1]) or b"", key + b"\0")
    return prefixes


def _unmarked_prefixes(db: Any) -> tuple[list[bytes], bool]:
    """Return the prefixes of the caches of earlier releases, and whether a key of the program has ended the search."""
    rows = chain(db.scan(None, MARK), db.scan(successor(MARK)))
    if (first := next(rows, None)) is None:
        return [], False
    from nokv.cache.conversion import is_cache_row

    prefixes: list[bytes] = []
    for key, value in chain([first], rows):
        namespace, slash, name = key.partition(b"/")
        if not is_cache_row(name, value, partial(db.get, namespace + b"/s")):
            return prefixes, True
        if namespace + slash not in prefixes:
            prefixes.append(namespace + slash)
    return prefixes, False
