"""`Disk` and `JSONDisk`, whose subclasses choose how keys and values are serialized. They write no files here."""

import io
from collections import deque
from functools import cached_property
from typing import Any

from nokv.cache.codec import encode_key
from nokv.env.descriptors import fill_standard_descriptors
from nokv.errors import NotSupported, UsageError

MODE_NONE, MODE_RAW, MODE_BINARY, MODE_TEXT, MODE_PICKLE = range(5)  # diskcache's numbers for how a value is stored
NAMED_FILES_MAX = 64  # maximum number of temporary files that one cache keeps for `_Reader.name`


class Constant:
    """A marker that keeps its identity when it is pickled."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __repr__(self) -> str:
        return self._name

    def __reduce__(self) -> str:
        return self._name


ENOVAL: Any = Constant("ENOVAL")
UNKNOWN: Any = Constant("UNKNOWN")


class _Reader(io.BytesIO):
    """A value as a binary file. `kept` is the Disk's bounded queue of temporary files, which keeps them open."""

    def __init__(self, value: bytes, kept: deque[Any]) -> None:
        super().__init__(value)
        self._value, self._kept = value, kept

    @cached_property
    def name(self) -> str:
        """The path of a temporary copy. It lasts until the cache is closed, or NAMED_FILES_MAX others were made."""
        import tempfile

        fill_standard_descriptors()
        file = tempfile.NamedTemporaryFile(prefix="nokv-value-")  # noqa: SIM115
        self._kept.append(file)  # the file is removed when it drops out of this queue
        file.write(self._value)
        file.flush()
        return file.name


class Disk:
    """Converts keys and values to their stored forms. It uses pickle only if its cache has `serializer="pickle"`."""

    _pickles = False  # the cache sets this after it has created the Disk

    def __init__(self, directory: str, min_file_size: int = 0, pickle_protocol: int = 0) -> None:
        self._directory = directory
        self._readers: deque[Any] = deque(maxlen=NAMED_FILES_MAX)
        self.min_file_size, self.pickle_protocol = min_file_size, pickle_protocol

    def hash(self, key: Any) -> int:
        """Return a hash of `key` that is the same in every process."""
        import zlib

        stored, _raw = self.put(key)
        return zlib.crc32(encode_key(stored))

    def put(self, key: Any) -> tuple[Any, bool]:
        """Return the stored form of a key, and False if that is a pickle."""
        if self._pickles:
            try:
                encode_key(key)  # only to find out whether the cache can store this key as it is
            except UsageError:
                return self._dumps(key), False
        return key, True

    def get(self, key: Any, raw: bool) -> Any:
        """Return the key for which `put` has returned these two."""
        return key if raw else self._loads(key)

    def store(self, value: Any, read: bool, key: Any = UNKNOWN) -> tuple[int, int, str | None, Any]:
        """Return (size, mode, file name, stored form) for a value, or with `read` for the content of a binary file.

        The size and the name describe diskcache's separate file for a value, so here they are always 0 and None."""
        if read:
            return 0, MODE_RAW, None, value.read()
        if self._pickles and type(value) not in (bytes, str, int, float):
            return 0, MODE_PICKLE, None, self._dumps(value)
        return 0, MODE_RAW, None, value

    def fetch(self, mode: int, filename: str | None, value: Any, read: bool) -> Any:
        """Return the value for which `store` has returned these fields. With `read`, bytes come as a binary file."""
        if mode == MODE_PICKLE:
            return self._loads(value)
        if not MODE_NONE <= mode <= MODE_TEXT:
            raise UsageError(f"another Disk has stored this value, in mode {mode}", hint="pass the same disk=")
        return _Reader(value, self._readers) if read and type(value) is bytes else value

    def filename(self, key: Any = UNKNOWN, value: Any = UNKNOWN) -> tuple[str, str]:
        raise NotSupported("values do not have files of their own", hint="return the bytes from Disk.store")

    def remove(self, file_path: str) -> None:
        """Do nothing, because no value has a file."""

    def _dumps(self, value: Any) -> bytes:
        import pickle

        return pickle.dumps(value, self.pickle_protocol)

    def _loads(self, data: bytes) -> Any:
        if not self._pickles:
            raise UsageError("this cache entry is a pickle", hint='pass serializer="pickle" if you trust all writers')
        import pickle

        return pickle.loads(data)  # noqa: S301 - the caller has asked for it by name


class JSONDisk(Disk):
    """Stores keys and values as JSON that zlib has compressed."""

    def __init__(self, directory: str, compress_level: int = 1, **kwargs: Any) -> None:
        super().__init__(directory, **kwargs)
        self.compress_level = compress_level

    def put(self, key: Any) -> tuple[Any, bool]:
        return super().put(self._pack(key))

    def get(self, key: Any, raw: bool) -> Any:
        return self._unpack(super().get(key, raw))

    def store(self, value: Any, read: bool, key: Any = UNKNOWN) -> tuple[int, int, str | None, Any]:
        return super().store(value if read else self._pack(value), read, key=key)

    def fetch(self, mode: int, filename: str | None, value: Any, read: bool) -> Any:
        found = super().fetch(mode, filename, value, read)
        return found if read else self._unpack(found)

    def _pack(self, value: Any) -> bytes:
        import json
        import zlib

        return zlib.compress(json.dumps(value).encode(), self.compress_level)

    def _unpack(self, data: bytes) -> Any:
        import json
        import zlib

        return json.loads(zlib.decompress(data))
