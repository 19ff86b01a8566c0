"""The loops over entries with which a cache enforces its size limit. nokv/cache/sweeper.py calls them."""

from libc.stdint cimport int64_t, uint8_t

from nokv._ext.base.codec cimport get_fixed32


def take_slice(scan, Py_ssize_t bytes_max, Py_ssize_t keys_max, Py_ssize_t overhead):
    """Take (key, entry) pairs from `scan` until one of the limits is reached. Each pair counts `overhead` bytes more than its size.

    Return the pairs, and the key that follows them, which is empty if the scan has ended."""
    cdef list pairs = []
    for pair in scan:
        key, entry = pair
        if bytes_max <= 0 or len(pairs) == keys_max:
            return pairs, key
        pairs.append(pair)
        bytes_max -= len(key) + len(entry) + overhead
    return pairs, b""


cdef inline int64_t access_time_at(bytes data, Py_ssize_t offset) noexcept:
    """Return the access time at this offset, or 0 if `data` is too short."""
    return get_fixed32(<const uint8_t*>data + offset) if data is not None and len(data) >= offset + 4 else 0


def select_victims(list pairs not None, dict notes not None, cutoff, Py_ssize_t overhead, Py_ssize_t separate_bytes):
    """Return the pairs that `cutoff` evicts, and a dict with the bytes of the other pairs for each access time.

    `notes` maps keys to the access times of their last reads. The notes of the entries that stay are removed from it. The key of an
    entry with at least `separate_bytes` counts twice."""
    cdef list victims = []
    cdef dict sizes = {}
    cdef int64_t access_time, oldest = cutoff.access_time
    cdef Py_ssize_t size
    cdef bytes key, entry, note
    for pair in pairs:
        key, entry = pair
        access_time = access_time_at(entry, 1)      # it follows the entry's kind
        size = len(key) + len(entry) + overhead
        if len(entry) >= separate_bytes:
            size += len(key) + overhead
        note = notes.get(key) if notes else None
        if note is not None:
            access_time = max(access_time, access_time_at(note, 0))
            size += len(key) + overhead
        if access_time < oldest or (access_time == oldest and cutoff.evicts(access_time)):
            victims.append(pair)
            continue
        sizes[access_time] = sizes.get(access_time, 0) + size
        if note is not None:
            del notes[key]
    return victims, sizes
