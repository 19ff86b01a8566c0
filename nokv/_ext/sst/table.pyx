"""Opens and verifies a sorted string table (docs/internals/formats/sst.md).

A table is an immutable file of sorted entries, as in LevelDB. It is written once from front to back (tablebuilder.pyx):

    data block ... | dictionary | hash index | range deletes | filter | properties | index | footer

The dictionary, the hash index and the range deletes are optional. A reader finds its way from the end. The footer has a fixed
size, and gives the places of the index, the properties and the filter. The properties give the sizes of the optional blocks.
The blocks follow each other without gaps, so each must end exactly where the next begins, and every byte is covered by a
checksum or is one.

The file is mapped, and a `Table` is the Python object that owns the mapping. Reads do not go through it. They work on its C
struct, TableData (block.pxd), and need no Python object: pointread.pyx has the gets, and tablecursor.pyx the cursors. Such code
cannot raise. It records the first damage in the struct and returns a CursorStatus, which `raise_status` turns into an
exception.

Everything that comes from the file is checked before it is used, but as late as possible, because opening a directory must be
fast however large its tables are. Opening checks the footer, the properties and the range deletes. The filter, the index and
the dictionary are checked on first use (tableparts.pyx), and data every time it is read. `verify` checks everything at once.
"""

cimport cython
from cpython.buffer cimport PyBUF_SIMPLE, PyBuffer_Release, PyObject_GetBuffer
from libc.errno cimport EIO
from libc.stdint cimport INT32_MAX, UINT32_MAX, uint8_t, uint32_t, uint64_t
from libc.stdlib cimport calloc, free, malloc
from libc.string cimport memcpy

from nokv._ext.runtime.ownership cimport disown, disown_buffer
from nokv._ext.sst.block cimport (
    BLOCK_SIZE_AT,
    BLOCK_TRAILER_SIZE,
    CODEC_LZ4,
    CODEC_NONE,
    CODEC_RECORDS,
    CODEC_ZSTD,
    DIGEST_BYTES,
    HASHED_DATA_MAX,
    TableData,
    checksum_holds,
)
from nokv._ext.sst.blockcache cimport BlockCache, CachedBlock, cache_forget, forget_decoded
from nokv._ext.base.codec cimport Reader, get_fixed32, get_fixed64, left, read_bytes, read_varint, reader
from nokv._ext.base.crc32c cimport crc32c
from nokv._ext.base.cursor cimport (
    CURSOR_CORRUPT,
    CURSOR_IO,
    CURSOR_NO_MEMORY,
    CURSOR_OK,
    TRAILER_SIZE,
    Cursor,
    Slice,
    compare_bytes,
    compare_internal,
    entry_is_sound,
    kind_is_reference,
    kind_of,
    read_trailer,
)
from nokv._ext.base.filter cimport LINE, filter_hash, filter_may_hold
from nokv._ext.base.guard cimport check_read
from nokv._ext.base.merge cimport OwnedCursor
from nokv._ext.sst.dictionary cimport Dictionary
from nokv._ext.sst.memoryindex cimport free_memory_index
from nokv._ext.sst.pointread cimport table_get
from nokv._ext.sst.records cimport SLOT_BYTES, WINDOW_BYTES, offset_bits_for
from nokv._ext.sst.residency cimport track_pages
from nokv._ext.base.ranges cimport Ranges, ranges_decode, ranges_release, ranges_retain
from nokv._ext.sst.tablecursor cimport bad_entry, current_block, table_cursor
from nokv._ext.sst.tableparts cimport PART_DICTIONARY, PART_FILTER, PART_INDEX, need, parts_free, parts_init, preload
from nokv._ext.sst.zstd cimport load_zstd

import weakref

from nokv._ext.base.disk import FileMap
from nokv._ext.sst.dictionary import digest_of
from nokv._ext.sst.tableproperties import OPTIONAL_PROPERTIES, PROPERTIES, TEXT_PROPERTIES
from nokv.errors import Corruption, NotSupported

MAGIC = b"NOKVSST\x01"
FORMAT_VERSION_PLAIN = 1                # deletes and puts
FORMAT_VERSION_BLOCKS = 2               # adds the other kinds, range deletes and the codec lz4
FORMAT_VERSION_RECORDS = 3              # groups of records, packed values and a hash index
FORMAT_VERSION = 4                      # adds deltas, LZ77 for long values, groups of zstd and separators

cdef dict CODEC_NAMES = {CODEC_NONE: "none", CODEC_ZSTD: "zstd", CODEC_LZ4: "lz4", CODEC_RECORDS: "symbols"}


cdef Dictionary share_dictionary(BlockCache cache, bytes digest):
    """Return the Dictionary that other open tables with this digest use, or a new one that is not loaded yet."""
    cdef dict known = cache.dictionaries
    reference = known.get(digest)
    dictionary = None if reference is None else reference()
    if dictionary is None:
        dictionary = Dictionary(digest)
        known[digest] = weakref.ref(dictionary, lambda _: known.pop(digest, None))
    return dictionary


cdef dict bytes_by_value_file(bytes data):
    """Parse the property "value_files", a series of varint pairs (file number, bytes). Return None if it is cut off."""
    cdef Reader r = reader(<const uint8_t*><const char*>data, len(data))
    cdef uint64_t file_number = 0
    cdef uint64_t referenced_bytes = 0
    cdef dict found = {}
    while left(&r):
        if not read_varint(&r, &file_number) or not read_varint(&r, &referenced_bytes):
            return None
        found[file_number] = referenced_bytes
    return found


cdef tuple rising_numbers(bytes data):
    """Parse a series of varints. Return None if it is malformed or not in rising order."""
    cdef Reader r = reader(<const uint8_t*><const char*>data, len(data))
    cdef uint64_t number = 0
    cdef uint64_t previous = 0
    numbers = []
    while left(&r):
        if not read_varint(&r, &number) or number < previous:
            return None
        previous = number
        numbers.append(number)
    return tuple(numbers)


cdef uint32_t touch_metadata(const TableData* t) noexcept nogil:
    """Bring the footer and the properties into memory. The checksum only serves to read every byte of them."""
    if t.size < FOOTER_SIZE:
        return 0
    cdef const uint8_t* footer = t.base + t.size - FOOTER_SIZE
    cdef uint64_t offset = min(get_fixed64(footer + FOOTER_PROPERTIES_OFFSET), <uint64_t>t.size)
    return crc32c(0, t.base + offset, min(get_fixed64(footer + FOOTER_PROPERTIES_SIZE), t.size - offset))


cdef bytes bytes_of(const uint8_t* p, size_t n):
    return (<const char*>p)[:n] if n else b""


# The garbage collector must not clear what __dealloc__ still needs.
@cython.no_gc_clear
cdef class Table:
    """One open table. `buffer` is the whole file; `meta` (a FileMeta) and `global_sequence` come from the manifest."""

    def __cinit__(self):
        self.t.error_offset = -1        # no damage has been found
        parts_init(&self.t)

    def __init__(self, buffer, str path not None, BlockCache cache not None, *, meta=None, global_sequence=None):
        # The garbage collector clears a memoryview that is part of a cycle, even while its buffer is in use. So the Py_buffer is
        # allocated where the collector cannot see it. Its reference then keeps the buffer alive until __dealloc__ releases it.
        self.view = <Py_buffer*>calloc(1, sizeof(Py_buffer))
        if self.view == NULL:
            raise MemoryError
        PyObject_GetBuffer(buffer, self.view, PyBUF_SIMPLE)
        disown(self)
        disown_buffer(buffer)
        self.path = path
        self.cache = cache
        self.meta = meta
        self.t.base = <const uint8_t*>self.view.buf
        self.t.size = <size_t>self.view.len
        # The page cache is tracked only if the buffer is a whole mapped file. Any other buffer counts as being in memory.
        exporter = getattr(buffer, "obj", None)
        self.t.mapped = type(exporter) is FileMap and memoryview(exporter).nbytes == self.view.len
        self.t.cache = cache.data
        if self.t.mapped and self.t.size:
            track_pages(&self.t, exporter.owned)
            with nogil:                 # the disk may have to read the footer and the properties
                touch_metadata(&self.t)
        if global_sequence is not None:
            self.t.global_sequence = global_sequence
            self.t.has_global_sequence = True
        self._open()
        if meta is not None:
            self._check_meta(meta)

    def __dealloc__(self):
        ranges_release(self.t.ranges)
        if self.t.homes != NULL:
            cache_forget(self.t.cache, self.t.homes, self.t.blocks)
        forget_decoded(self.t.cache, &self.t.decoded)
        free_memory_index(&self.t)
        parts_free(&self.t)
        free(self.t.pieces)
        free(self.t.runs)
        if self.view != NULL:
            PyBuffer_Release(self.view)     # does nothing if the buffer was never acquired
            free(self.view)

    @property
    def mapping(self):
        """The object that keeps the file mapped, or None. Holding it does not keep this table alive."""
        return getattr(<object>self.view.obj, "obj", None) if self.t.mapped else None

    cdef _damaged(self, uint64_t offset, str reason, expected=None, found=None):
        """Return the Corruption to raise for damage at `offset`.

        Bytes that the disk cannot read look like zeros (base/guard.h). In that case this raises Unreadable, which names the
        real cause."""
        if offset < self.t.size:
            check_read(self.t.base + offset, self.t.size - offset)
        check_read(self.t.base, self.t.size)
        return Corruption(reason, path=self.path, offset=offset, expected=expected, found=found)

    cdef int _check_place(self, uint64_t offset, uint64_t size, uint64_t end, str name) except -1:
        """Raise Corruption unless a block with this payload and its trailer ends exactly at `end`. No sum here can wrap
        around."""
        if offset > end or size > end - offset or end - offset - size != BLOCK_TRAILER_SIZE:
            raise self._damaged(self.t.size - FOOTER_SIZE, f"the footer places the {name} block wrongly")
        return 0

    cdef const uint8_t* _meta_block(self, uint64_t offset, uint64_t size, uint64_t end, str name) except NULL:
        """Check an uncompressed block that must end at `end`, and return its payload."""
        self._check_place(offset, size, end, name)
        cdef const uint8_t* payload = self.t.base + offset
        cdef bint holds
        # Only the properties are known to be in memory. Another block may have to be read from the disk.
        if self.t.mapped and name != "properties":
            with nogil:
                holds = checksum_holds(payload, size)
        else:
            holds = checksum_holds(payload, size)
        if not holds:
            raise self._damaged(offset, f"the checksum of the {name} block does not match")
        if payload[size] != CODEC_NONE or get_fixed32(payload + size + BLOCK_SIZE_AT) != size:
            raise self._damaged(offset, f"the {name} block states a wrong codec or size")
        return payload

    cdef _open(self):
        """Check the footer and the properties, and locate all other parts of the file."""
        # 1. Check the footer. The checksum comes before the version, so that damage is not mistaken for a newer format.
        if self.t.size < FOOTER_SIZE:
            raise self._damaged(0, "the file is too short for a table", FOOTER_SIZE, self.t.size)
        cdef uint64_t footer_offset = self.t.size - FOOTER_SIZE
        cdef const uint8_t* footer = self.t.base + footer_offset
        cdef bytes magic = bytes_of(footer + FOOTER_MAGIC, len(MAGIC))
        if magic != MAGIC:
            raise self._damaged(footer_offset, "this is not a table: wrong magic", MAGIC, magic)
        if crc32c(0, footer, FOOTER_CHECKSUM) != get_fixed32(footer + FOOTER_CHECKSUM):
            raise self._damaged(footer_offset, "the checksum of the footer does not match")
        self.version = get_fixed32(footer + FOOTER_VERSION)
        if not FORMAT_VERSION_PLAIN <= self.version <= FORMAT_VERSION:
            raise NotSupported(f"{self.path}: table format version {self.version}, this program reads up to {FORMAT_VERSION}",
                               hint="open the directory with the release that wrote it, or a newer one")

        # 2. Check the places of the three blocks that the footer names, from the last to the first, and read the properties.
        cdef uint64_t filter_offset = get_fixed64(footer + FOOTER_FILTER_OFFSET)
        cdef uint64_t filter_size = get_fixed64(footer + FOOTER_FILTER_SIZE)
        cdef uint64_t properties_offset = get_fixed64(footer + FOOTER_PROPERTIES_OFFSET)
        cdef uint64_t properties_size = get_fixed64(footer + FOOTER_PROPERTIES_SIZE)
        cdef uint64_t index_offset = get_fixed64(footer + FOOTER_INDEX_OFFSET)
        cdef uint64_t index_size = get_fixed64(footer + FOOTER_INDEX_SIZE)
        self._check_place(index_offset, index_size, footer_offset, "index")
        self._meta_block(properties_offset, properties_size, index_offset, "properties")
        self._check_place(filter_offset, filter_size, properties_offset, "filter")
        self._read_properties(properties_offset, properties_size)
        cdef uint64_t blocks = self.properties["blocks"]
        # The count decides how much memory the index gets, so bound it by the file: an index entry has at least two bytes.
        if blocks == 0 or blocks > index_size // 2 or blocks > <uint64_t>INT32_MAX:
            raise self._damaged(index_offset, "the index cannot hold that many blocks", blocks, index_size)
        self.t.blocks = <uint32_t>blocks
        self.t.entries = self.properties["entries"]
        self.t.index_offset = index_offset
        self.t.index_size = index_size
        self.t.filter_offset = filter_offset
        self.t.filter_size = filter_size

        # 3. Locate the filter's lines, which begin at a multiple of LINE in the file.
        cdef uint64_t padding = (LINE - filter_offset % LINE) % LINE
        if filter_size:
            if filter_size < padding + LINE or (filter_size - padding) % LINE:
                raise self._damaged(filter_offset, "the filter is not made of whole lines")
            self.t.filter = self.t.base + filter_offset + padding
            self.t.filter_lines = (filter_size - padding) // LINE

        # 4. Go on backward through the optional blocks. The data is what remains before them.
        self.t.data_end = self._read_ranges(filter_offset)
        if self.version >= FORMAT_VERSION_RECORDS:
            self.t.data_end = self._open_records(self.t.data_end)
        if self.properties["codec"] == "zstd":
            load_zstd()

    cdef uint64_t _place_before(self, uint64_t end, uint64_t size, str name) except? 0:
        """Return the offset of a block that ends at `end` and has a payload of `size` bytes."""
        if end < BLOCK_TRAILER_SIZE or size > end - BLOCK_TRAILER_SIZE:
            raise self._damaged(end, f"the {name} block would begin before the file")
        return end - BLOCK_TRAILER_SIZE - size

    cdef uint64_t _open_records(self, uint64_t end) except? 0:
        """Locate the dictionary and the hash index of format 3 or 4, which end at `end`. Return where the data ends."""
        cdef uint64_t size = self.properties["hash_block_bytes"]
        cdef bytes digest = self.properties["dictionary"]
        self.t.has_records = True
        self.t.has_format_4 = self.version >= FORMAT_VERSION
        self.t.has_zstd = self.t.has_format_4 and self.properties["codec"] == "zstd"
        if size:
            end = self._place_before(end, size, "hash")
            if size % SLOT_BYTES or size < WINDOW_BYTES or size // SLOT_BYTES > <uint64_t>UINT32_MAX:
                raise self._damaged(end, "the hash block has an impossible size")
            self.t.slots = self.t.base + end
            self.t.slot_count = size // SLOT_BYTES
        self.t.dictionary_size = self.properties["dictionary_bytes"]
        if len(digest) != (DIGEST_BYTES if self.t.dictionary_size else 0):
            raise self._damaged(end, "the digest of the dictionary has a wrong size")
        if digest:
            end = self.t.dictionary_offset = self._place_before(end, self.t.dictionary_size, "dictionary")
        # Tables with the same symbols share them in memory. Each table loads its own dictionary of zstd.
        if digest and not self.t.has_zstd:
            memcpy(self.t.digest, <const char*>digest, DIGEST_BYTES)
            self.shared_dictionary = share_dictionary(self.cache, digest)
            self.t.shared_symbols = &(<Dictionary>self.shared_dictionary).symbols
        if size and end >= HASHED_DATA_MAX:
            raise self._damaged(end, "the table is too large to have a hash block")
        self.t.offset_bits = offset_bits_for(end)
        self.t.group_bytes = end // max(self.properties["groups"], 1)
        return end

    cdef uint64_t _read_ranges(self, uint64_t filter_offset) except? 0:
        """Read the range block, if there is one before the filter. Return where the blocks before it end."""
        cdef uint64_t size = self.properties["range_block_bytes"]
        cdef uint64_t offset
        if size == 0 and self.properties["range_deletes"] == 0:
            return filter_offset
        if self.version == FORMAT_VERSION_PLAIN or self.properties["external"] or self.t.has_global_sequence:
            raise self._damaged(filter_offset, "a table that must not have range deletes has some")
        offset = self._place_before(filter_offset, size, "range")
        self._meta_block(offset, size, filter_offset, "range")
        self.t.ranges = ranges_decode(self.t.base + offset, size, self.path, offset)
        if self.t.ranges.count == 0 or self.t.ranges.count != self.properties["range_deletes"]:
            raise self._damaged(offset, "the number of range deletes is wrong", self.properties["range_deletes"],
                                self.t.ranges.count)
        ranges = Ranges.make(ranges_retain(self.t.ranges))
        if ranges.smallest < self.properties["smallest"] or ranges.largest > self.properties["largest"] \
                or ranges.largest_sequence > self.properties["max_sequence"] \
                or ranges.smallest_sequence < self.properties["min_sequence"]:
            raise self._damaged(offset, "a range delete lies outside what the properties state")
        return offset

    cdef _read_properties(self, uint64_t offset, uint64_t size):
        """Parse the properties block, a series of (tag, bytes), into `self.properties`."""
        cdef Reader r = reader(self.t.base + offset, size)
        cdef Reader inner
        cdef uint64_t tag = 0
        cdef uint64_t number = 0
        cdef const uint8_t* data = NULL
        cdef size_t n = 0
        cdef bytes text
        properties = {}
        while left(&r):
            if not read_varint(&r, &tag) or not read_bytes(&r, &data, &n):
                raise self._damaged(offset, "a property is cut off")
            name = PROPERTIES.get(tag)
            if name is None:
                # A newer writer's property; one that readers must know would change the format version.
                continue
            if tag in TEXT_PROPERTIES:
                properties[name] = text = bytes_of(data, n)
                if name == "smallest":                  # the slices stay valid, because `properties` keeps `text` alive
                    self.t.smallest.data = <const uint8_t*><const char*>text
                    self.t.smallest.size = n
                elif name == "largest":
                    self.t.largest.data = <const uint8_t*><const char*>text
                    self.t.largest.size = n
                continue
            inner = reader(data, n)
            if not read_varint(&inner, &number) or left(&inner):
                raise self._damaged(offset, f"the property {name} is not a number")
            properties[name] = number

        # Fill in the defaults, and decode the two properties that are lists.
        for name in OPTIONAL_PROPERTIES:
            properties.setdefault(name, 0)
        properties["expiries"] = rising_numbers(properties["expiries"] or b"")
        if properties["expiries"] is None:
            raise self._damaged(offset, "the moments of expiry are not a list of rising numbers")
        properties["value_files"] = bytes_by_value_file(properties["value_files"] or b"")
        if properties["value_files"] is None:
            raise self._damaged(offset, "the list of value files is cut off")
        missing = [name for name in PROPERTIES.values() if name not in properties]
        if missing:
            raise self._damaged(offset, f"the properties {', '.join(missing)} are missing")
        self.t.newest_sequence = self.t.global_sequence if self.t.has_global_sequence else properties["max_sequence"]
        properties["codec"] = CODEC_NAMES.get(properties["codec"], "unknown")
        properties["dictionary"] = properties["dictionary"] or b""
        properties["external"] = bool(properties["external"])
        self.properties = properties
        if self.t.smallest.size == 0 or compare_bytes(self.t.smallest.data, self.t.smallest.size,
                                                      self.t.largest.data, self.t.largest.size) > 0:
            raise self._damaged(offset, "the smallest key lies above the largest")

    cdef _check_meta(self, meta):
        """Raise Corruption unless this is the file that the manifest's FileMeta describes."""
        for name in ("entries", "smallest", "largest"):
            if getattr(meta, name) != self.properties[name]:
                raise self._damaged(0, f"not the file that the manifest describes: {name} differs",
                                    getattr(meta, name), self.properties[name])
        if meta.size != self.t.size:
            raise self._damaged(0, "not the file that the manifest describes: size differs", meta.size, self.t.size)

    # -- reading ------------------------------------------------------------------------------------------------------
    cpdef raise_status(self, int status):
        """Raise the error for a CursorStatus. Do nothing for CURSOR_OK, or if the damage is in another table."""
        if status == CURSOR_NO_MEMORY:
            raise MemoryError
        if status == CURSOR_IO:
            raise OSError(EIO, "a block could not be decoded", self.path)
        if status == CURSOR_CORRUPT and self.t.error_offset >= 0:
            raise self._damaged(self.t.error_offset, self.t.error_reason.decode())

    def get(self, bytes prefix not None, uint64_t sequence=(1 << 56) - 1):
        """Return (kind, value) of the newest entry of `prefix` (family || user key) with a sequence <= `sequence`, or None."""
        cdef Slice value
        cdef int kind = 0
        cdef CachedBlock* pin = NULL
        cdef const uint8_t* p = <const uint8_t*><const char*>prefix
        cdef size_t n = len(prefix)
        cdef int found = table_get(&self.t, p, n, filter_hash(p, n), sequence, &value, &kind, &pin, lead=NULL, passed_filter=False)
        if found < 0:
            self.raise_status(found)
        if found != 1:
            return None
        return kind, bytes_of(value.data, value.size)

    def ranges(self):
        """Return the table's range deletes, or None."""
        return None if self.t.ranges == NULL else Ranges.make(ranges_retain(self.t.ranges))

    def cursor(self):
        """Return a cursor for reading the whole table once. It does not use the block cache."""
        return OwnedCursor.make(table_cursor(&self.t, cached=False), self)

    def dictionary(self):
        """Load and return the dictionary of the table's packed values. Return None if it has none."""
        preload(&self.t, PART_DICTIONARY)
        self.raise_status(need(&self.t, PART_DICTIONARY))
        return self.shared_dictionary

    def outline(self, bytes low not None, bytes high not None, uint32_t most):
        """Divide the blocks with keys in [low, high) into about `most` pieces, using only the index.

        Return (a key at or after the end of the piece, its size in the file) for each. An empty `high` means no upper bound."""
        cdef TableData* t = &self.t
        cdef Slice key
        cdef uint32_t i, blocks_per_piece, begin, end
        cdef uint64_t size = 0
        cdef list pieces = []
        preload(t, PART_INDEX)
        self.raise_status(need(t, PART_INDEX))
        begin = first_block(t, low)
        end = first_block(t, high) if high else t.blocks
        blocks_per_piece = max(1, (end - begin) // max(1, most)) if end > begin else 1
        for i in range(begin, end):
            size += t.index[i].stored_size
            if (i - begin + 1) % blocks_per_piece == 0 or i + 1 == end:
                key = t.index[i].key
                pieces.append((bytes_of(key.data, key.size - TRAILER_SIZE), size))
                size = 0
        return pieces

    def verify(self):
        """Check every checksum, the order of all keys, the index and the filter. Return the number of entries, or raise Corruption."""
        cdef uint64_t footer_offset = self.t.size - FOOTER_SIZE
        cdef const uint8_t* footer = self.t.base + footer_offset
        cdef uint64_t entries = 0
        cdef int status
        cdef bint references = bool(self.properties["value_files"])

        # 1. Check the footer and the metadata in the file again. They may have been damaged since the table was opened.
        if crc32c(0, footer, FOOTER_CHECKSUM) != get_fixed32(footer + FOOTER_CHECKSUM):
            raise self._damaged(footer_offset, "the checksum of the footer does not match")
        cdef uint64_t index_offset = get_fixed64(footer + FOOTER_INDEX_OFFSET)
        cdef uint64_t properties_offset = get_fixed64(footer + FOOTER_PROPERTIES_OFFSET)
        cdef uint64_t filter_offset = get_fixed64(footer + FOOTER_FILTER_OFFSET)
        cdef uint64_t offset, size
        self._meta_block(index_offset, get_fixed64(footer + FOOTER_INDEX_SIZE), footer_offset, "index")
        self._meta_block(properties_offset, get_fixed64(footer + FOOTER_PROPERTIES_SIZE), index_offset, "properties")
        self._meta_block(filter_offset, get_fixed64(footer + FOOTER_FILTER_SIZE), properties_offset, "filter")
        if self.t.ranges != NULL:
            size = self.properties["range_block_bytes"]
            self._meta_block(filter_offset - BLOCK_TRAILER_SIZE - size, size, filter_offset, "range")
        if self.t.slots != NULL:
            offset, size = self.t.slots - self.t.base, SLOT_BYTES * self.t.slot_count
            self._meta_block(offset, size, offset + size + BLOCK_TRAILER_SIZE, "hash")
        if self.t.dictionary_size:
            offset, size = self.t.dictionary_offset, self.t.dictionary_size
            encoded = bytes_of(self._meta_block(offset, size, offset + size + BLOCK_TRAILER_SIZE, "dictionary"), size)
            if digest_of(encoded) != self.properties["dictionary"]:
                raise self._damaged(self.t.dictionary_offset, "the dictionary is not the one that the properties name")

        # 2. Read every entry.
        with nogil:
            status = need(&self.t, PART_FILTER)
            if status == CURSOR_OK:
                status = need(&self.t, PART_INDEX)
            if status == CURSOR_OK:
                status = verify_blocks(&self.t, references, &entries)
        self.raise_status(status)
        if entries != self.properties["entries"]:
            raise self._damaged(0, "the number of entries is wrong", self.properties["entries"], entries)
        return entries


cdef uint32_t first_block(TableData* t, bytes prefix):
    """Return the first block that ends at or after `prefix`."""
    cdef uint32_t low = 0, high = t.blocks, middle
    cdef const uint8_t* wanted = <const uint8_t*><const char*>prefix
    while low < high:
        middle = (low + high) // 2
        if compare_bytes(t.index[middle].key.data, t.index[middle].key.size - TRAILER_SIZE, wanted, len(prefix)) < 0:
            low = middle + 1
        else:
            high = middle
    return low


cdef inline Slice without_trailer(Slice internal_key) noexcept nogil:
    return Slice(internal_key.data, internal_key.size - TRAILER_SIZE)


cdef inline bint violates_bound(TableData* t, Slice low, Slice high) noexcept nogil:
    """Return True if (stated smallest key, first key) or (last key, stated largest key) disagree.

    The two must be equal, unless the table has range deletes. Those can extend its bounds, so `low` may then be below `high`."""
    cdef int order = compare_bytes(high.data, high.size, low.data, low.size)
    return order != 0 if t.ranges == NULL else order < 0


cdef int verify_blocks(TableData* t, bint references, uint64_t* entries) noexcept nogil:
    """Check every entry against its neighbour, the index, the filter and the properties. Return a CursorStatus.

    `references` says whether the properties name value files. The entries are counted in `entries`."""
    cdef Cursor* c
    cdef Slice last
    cdef uint8_t* room = NULL
    cdef size_t room_size = 0
    cdef int status, kind
    c = table_cursor(t, cached=False)
    if c == NULL:
        return CURSOR_NO_MEMORY
    last.data = NULL
    last.size = 0
    c.ops.seek_first(c)
    while c.valid:
        entries[0] += 1
        if last.size and compare_internal(last, c.key) >= 0:
            bad_entry(c, "the keys are not in order")
            break
        kind = kind_of(read_trailer(c.key.data + c.key.size - TRAILER_SIZE))
        if not entry_is_sound(kind, c.value.size):
            bad_entry(c, "an entry has an unknown kind, or a value that is none of its kind")
            break
        if not references and kind_is_reference(kind):
            bad_entry(c, "an entry refers to a value file, and the properties name none")
            break
        # With a global sequence, the cursor's trailers differ from those in the index, so the two cannot be compared.
        if not t.has_global_sequence and compare_internal(c.key, t.index[current_block(c)].key) > 0:
            bad_entry(c, "a key lies above its block's key in the index")
            break
        if t.has_records and not t.has_global_sequence and current_block(c) \
                and compare_internal(c.key, t.index[current_block(c) - 1].key) <= 0:
            bad_entry(c, "a key is not above the key of the block before it in the index")
            break
        if not filter_may_hold(t.filter, t.filter_lines, filter_hash(c.key.data, c.key.size - TRAILER_SIZE)):
            bad_entry(c, "the filter denies a key that is there")
            break
        if last.size == 0 and violates_bound(t, t.smallest, without_trailer(c.key)):
            bad_entry(c, "the first key is not the smallest that the properties state")
            break
        # Keep a copy of the key, because the next move invalidates it.
        if c.key.size > room_size:
            free(room)
            room_size = c.key.size * 2
            room = <uint8_t*>malloc(room_size)
            if room == NULL:
                c.status = CURSOR_NO_MEMORY
                break
        memcpy(room, c.key.data, c.key.size)
        last.data = room
        last.size = c.key.size
        c.ops.next(c)
    if c.status == CURSOR_OK and (last.size == 0 or violates_bound(t, without_trailer(last), t.largest)):
        bad_entry(c, "the last key is not the largest that the properties state")
    status = c.status
    free(room)
    c.ops.destroy(c)
    return status
