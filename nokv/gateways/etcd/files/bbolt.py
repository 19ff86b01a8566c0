"""Reads and writes bbolt databases, the format of etcd's data files (docs/internals/formats/etcd_snapshot.md).

Pure: the caller supplies the file. A database is a tree of pages whose values are buckets, and each bucket is a tree of
keys and values. The reader iterates over buckets in key order, and the writer creates a new file from sorted pairs.
Existing files are never modified.

A *node* of a tree is a page together with the overflow pages that follow it. A leaf has pairs, and a branch has the
first key and the page number of each child. Both begin with an array of fixed-size *elements*, one for each.
"""

import math
import struct
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import chain
from typing import IO, NamedTuple

from nokv.errors import Corruption, InvariantError

Pairs = Iterable[tuple[bytes, bytes]]

MAGIC, VERSION = 0xED0CDAED, 2
BRANCH, LEAF, META, FREELIST = 1, 2, 4, 16  # the types of page
IS_BUCKET = 1  # the flag of a pair whose value is a bucket
PAGE_BYTES = 4096
PAGE_SIZES = tuple(1 << bits for bits in range(9, 17))  # 512 bytes to 64 KiB
DEPTH_MAX = 32
NODE_BYTES_MAX = 256 << 20
LEAF_PAGES = 8
"""A leaf that is written fills at least this many pages, so that values of a few KiB leave little of them empty."""
CHILDREN = 100
"""The fan-out of the branch pages that are written. This many of etcd's revision keys fit into one page."""

_PAGE = struct.Struct("<QHHI")  # page number, type, element count, overflow page count
_META = struct.Struct("<IIIIQQQQQ")  # magic, version, page size, flags, root, sequence, free list, pages, transaction
_LEAF = struct.Struct("<IIII")  # flags, offset of the key, key size, value size
_BRANCH = struct.Struct("<IIQ")  # offset of the key, key size, child page
_BUCKET = struct.Struct("<QQ")  # root page (0 if an inline leaf follows), sequence
_ELEMENT_BYTES = 16  # of a leaf and of a branch. The offset of an element's key counts from the element itself.
_CHECKSUM_BYTES = 8
_META_PAGES = 2


class _Meta(NamedTuple):
    """A meta page. The file begins with two, and the valid one with the higher transaction is current."""

    transaction: int
    page_bytes: int
    root: int
    pages: int


def _checksum(data: bytes) -> bytes:
    """Return the 64-bit FNV-1a hash of `data`."""
    value = 0xCBF29CE484222325
    for byte in data:
        value = (value ^ byte) * 0x100000001B3 & 0xFFFFFFFFFFFFFFFF
    return value.to_bytes(_CHECKSUM_BYTES, "little")


class Database:
    """A database file of `size` bytes, read with `read(count, offset)`. All methods raise Corruption on damage."""

    def __init__(self, read: Callable[[int, int], bytes], size: int, path: str) -> None:
        self._read = read
        self._path = path
        # The second meta page begins at the page size. If the first one is damaged, every size has to be tried.
        first = self._meta(offset=0)
        page_sizes = PAGE_SIZES if first is None else [first.page_bytes]
        second = next(filter(None, map(self._meta, page_sizes)), None)
        if first is None and second is None:
            raise Corruption("it is not a bbolt database", path=path, hint="etcdctl snapshot save FILE makes one")

        # The transaction is the first field, so `max` selects the newer of the valid meta pages.
        _, self._page_bytes, root, self._pages = max(filter(None, (first, second)))
        self.size = self._pages * self._page_bytes
        if self.size > size:
            raise Corruption("the file is cut short", path=path, expected=self.size, found=size)
        top_level = self._walk(root, seen=set(), depth=0)
        self.buckets = {name: value for name, value, flags in top_level if flags & IS_BUCKET}

    def pairs(self, name: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield the pairs of a bucket in key order. A missing bucket is treated as empty."""
        if name not in self.buckets:
            return
        bucket = self.buckets[name]
        root = int.from_bytes(bucket[:8], "little")
        # A small bucket has the root 0, and its only leaf follows its header.
        found = self._walk(root, seen=set(), depth=0) if root else self._leaf(bucket[_BUCKET.size :], number=0)
        previous = b""
        for key, value, flags in found:
            if key <= previous or flags:
                raise self._damaged(f"bucket {name!r} is out of order or holds another bucket", root)
            previous = key
            yield key, value

    def _meta(self, offset: int) -> _Meta | None:
        """Return the meta page at `offset`, or None if it is invalid."""
        data = self._read(_META.size + _CHECKSUM_BYTES, offset + _PAGE.size)
        if _checksum(data[: _META.size]) != data[_META.size :]:
            return None
        magic, version, page_bytes, _, root, _, _, pages, transaction = _META.unpack_from(data)
        if (magic, version) != (MAGIC, VERSION) or page_bytes not in PAGE_SIZES:
            return None
        return _Meta(transaction, page_bytes, root, pages)

    def _node(self, number: int, seen: set[int]) -> bytes:
        """Read a page and its overflow pages. No page may be read twice, which bounds the work for a damaged file."""
        page = self._read(self._page_bytes, number * self._page_bytes) if _META_PAGES <= number < self._pages else b""
        if len(page) < self._page_bytes:
            raise self._damaged(f"page {number} is outside the file", number=0)
        own, _, _, further = _PAGE.unpack_from(page)  # its own number, and the count of its overflow pages
        if own != number or number + further >= self._pages or further * self._page_bytes >= NODE_BYTES_MAX:
            raise self._damaged("a page has a wrong number or size", number)
        numbers = range(number, number + further + 1)
        if not seen.isdisjoint(numbers):
            raise self._damaged("a page is used twice", number)
        seen.update(numbers)
        return self._read(len(numbers) * self._page_bytes, number * self._page_bytes) if further else page

    def _walk(self, number: int, seen: set[int], depth: int) -> Iterator[tuple[bytes, bytes, int]]:
        """Yield (key, value, flags) for each pair of the tree below a page."""
        if depth >= DEPTH_MAX:
            raise self._damaged(f"a tree is deeper than {DEPTH_MAX} pages", number)
        node = self._node(number, seen)
        _, kind, _, _ = _PAGE.unpack_from(node)
        if kind != BRANCH:
            yield from self._leaf(node, number)
            return
        for _, _, child in _BRANCH.iter_unpack(self._elements(node, BRANCH, number)):
            yield from self._walk(child, seen, depth + 1)

    def _leaf(self, node: bytes, number: int) -> Iterator[tuple[bytes, bytes, int]]:
        """Yield (key, value, flags) for each pair of a leaf. `number` is its page number, for errors."""
        elements = self._elements(node, LEAF, number)
        end = _PAGE.size + len(elements)
        for index, (flags, distance, key_bytes, value_bytes) in enumerate(_LEAF.iter_unpack(elements)):
            start = _PAGE.size + index * _ELEMENT_BYTES + distance
            if start < end or start + key_bytes + value_bytes > len(node):
                raise self._damaged("a pair overlaps another or is outside its page", number)
            end = start + key_bytes + value_bytes
            yield node[start : start + key_bytes], node[start + key_bytes : end], flags

    def _elements(self, node: bytes, kind: int, number: int) -> bytes:
        """Return the array of elements that follows the header of a node, which must be of this kind."""
        if len(node) >= _PAGE.size:
            _, found, count, _ = _PAGE.unpack_from(node)
            end = _PAGE.size + count * _ELEMENT_BYTES
            if found == kind and end <= len(node):
                return node[_PAGE.size : end]
        raise self._damaged("a page has a wrong kind or count", number)

    def _damaged(self, why: str, number: int) -> Corruption:
        return Corruption(why, path=self._path, offset=number * self._page_bytes)


def write_database(file: IO[bytes], buckets: Mapping[bytes, Pairs], page_bytes: int = PAGE_BYTES) -> None:
    """Write a database to an empty, seekable file. Only one leaf and the first key of each leaf stay in memory."""
    writer = _Writer(file, page_bytes)
    for _ in range(_META_PAGES):  # They are filled in last, when the root is known.
        writer.page(META, count=0, body=b"")
    freelist = writer.page(FREELIST, count=0, body=b"")

    # Write each bucket's tree, and then the tree of the buckets. Each bucket's sequence is 0.
    roots = [(name, _BUCKET.pack(writer.tree(buckets[name], flags=0), 0)) for name in sorted(buckets)]
    root = writer.tree(roots, IS_BUCKET)

    # Fill in the meta pages. Their flags and sequence are 0, and each has its page number as its transaction.
    for number in range(_META_PAGES):
        meta = _META.pack(MAGIC, VERSION, page_bytes, 0, root, 0, freelist, writer.pages, number)
        file.seek(number * page_bytes + _PAGE.size)
        file.write(meta + _checksum(meta))


class _Writer:
    """Appends nodes to a file. `pages` is the number of pages so far."""

    def __init__(self, file: IO[bytes], page_bytes: int) -> None:
        self.pages = 0
        self._file = file
        self._page_bytes = page_bytes

    def page(self, kind: int, count: int, body: bytes) -> int:
        """Append a node of `count` elements, with as many overflow pages as it needs, and return its page number."""
        number = self.pages
        span = math.ceil((_PAGE.size + len(body)) / self._page_bytes)
        self._file.write((_PAGE.pack(number, kind, count, span - 1) + body).ljust(span * self._page_bytes, b"\0"))
        self.pages += span
        return number

    def tree(self, pairs: Pairs, flags: int) -> int:
        """Write a tree with `pairs`, and return its root page."""
        level = [self._leaf(run, flags) for run in self._runs(pairs)]
        while (size := len(level)) > 1:
            # Fill the branches evenly, because bbolt cannot delete below a branch with one child.
            count = math.ceil(size / CHILDREN)
            level = [self._branch(level[size * n // count : size * (n + 1) // count]) for n in range(count)]
        [(_, root)] = level
        return root

    def _runs(self, pairs: Pairs) -> Iterator[list[tuple[bytes, bytes]]]:
        """Yield the pairs for each leaf page."""
        run: list[tuple[bytes, bytes]] = []
        size, least_bytes = _PAGE.size, (LEAF_PAGES - 1) * self._page_bytes
        for key, value in pairs:
            if run and key <= run[-1][0]:
                raise InvariantError(f"key {key!r} of a bucket is out of order")
            more = _ELEMENT_BYTES + len(key) + len(value)
            free_in_last_page = -size % self._page_bytes
            # End the leaf if it has its LEAF_PAGES pages and two pairs, and this pair would need a further page.
            if size > least_bytes and len(run) >= 2 and more > free_in_last_page:
                yield run
                run, size = [], _PAGE.size
            run.append((key, value))
            size += more
        yield run

    def _leaf(self, pairs: list[tuple[bytes, bytes]], flags: int) -> tuple[bytes, int]:
        """Write a leaf, and return its first key and its page number."""
        # `distance` leads from an element to its key, past the later elements and the earlier pairs.
        elements, distance = [], len(pairs) * _ELEMENT_BYTES
        for key, value in pairs:
            elements.append(_LEAF.pack(flags, distance, len(key), len(value)))
            distance += len(key) + len(value) - _ELEMENT_BYTES
        first_key, _ = pairs[0] if pairs else (b"", b"")
        return first_key, self.page(LEAF, len(pairs), b"".join(chain(elements, *pairs)))

    def _branch(self, children: list[tuple[bytes, int]]) -> tuple[bytes, int]:
        """Write a branch over (first key, page number) pairs, and return its own such pair."""
        elements, data = bytearray(), bytearray()
        for index, (key, child) in enumerate(children):
            elements += _BRANCH.pack((len(children) - index) * _ELEMENT_BYTES + len(data), len(key), child)
            data += key
        first_key, _ = children[0]
        return first_key, self.page(BRANCH, len(children), bytes(elements + data))
