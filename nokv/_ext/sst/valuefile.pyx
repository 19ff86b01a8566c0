"""Value files, which store the values of `value_file_threshold` bytes or more (docs/internals/formats/value_file.md).

    file   = header (32) | record ...
    record = value crc (4) | value size (4) | key size (4) | sequence (8) | header crc (4) | key | stored value

A file is written once, from front to back, by the flush or compaction that makes the tables which refer to it, and is synced
before the manifest names either. Afterwards it never changes. A reader checks the CRC in the reference, so only
the tools that walk the file need a record's own header: `verify`, `nokv blob show` and repair. In version 2 a stored value may
be compressed, which its reference states. All sizes and checksums are those of stored values.

This is the separation of keys and values of WiscKey and of RocksDB's BlobDB. A table holds only a small reference in place of the
value, so a compaction does not copy large values from level to level. The price is garbage: a value stays in its file after its
last reference has gone. So the sink counts such bytes for each file, and the engine has files with much garbage rewritten.

The *form* of a stored value is its compression: plain, LZ77 or zstd. All compressed values of a file have the same form.

Any thread may read a ValueFile. A ValueSink belongs to one flush, compaction or export. Its C methods run without the GIL, and take
it to write.
"""

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from cpython.buffer cimport PyBUF_READ
from cpython.memoryview cimport PyMemoryView_FromMemory
from cpython.object cimport PyObject
from libc.errno cimport EIO
from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from libc.stdlib cimport calloc, free, malloc, realloc
from libc.string cimport memcmp, memcpy
from posix.uio cimport iovec

from nokv._ext.base.batch cimport VALUE_BYTES_MAX
from nokv._ext.base.budget cimport spend
from nokv._ext.base.buffer cimport append, reserve
from nokv._ext.base.codec cimport Reader, get_fixed32, get_fixed64, left, put_fixed32, put_fixed64, read_varint, reader
from nokv._ext.base.crc32c cimport crc32c, crc32c_copy
from nokv._ext.base.cursor cimport (
    CURSOR_CORRUPT,
    CURSOR_IO,
    CURSOR_NO_MEMORY,
    CURSOR_OK,
    EXPIRY_SIZE,
    KIND_EXPIRING_PUT,
    KIND_EXPIRING_REFERENCE,
    KIND_PUT,
    KIND_REFERENCE,
    TRAILER_SIZE,
    Cursor,
    Slice,
    kind_expires,
    kind_is_reference,
    kind_is_value,
    kind_of,
    read_trailer,
)
from nokv._ext.base.guard cimport check_read, is_lost
from nokv._ext.base.lz77 cimport lz77_compress, lz77_decompress
from nokv._ext.base.merge cimport OwnedCursor
from nokv._ext.runtime.ownership cimport disown, disown_buffer, disown_slice
from nokv._ext.sst.block cimport LZ77_SIZE_MIN
from nokv._ext.sst.blockcache cimport CachedBlock, admits, forget_decoded
from nokv._ext.sst.cachedvalue cimport add_value, find_value, get_admits, scan_admits, value_of
from nokv._ext.sst.residency cimport are_known, forget_faults, mark_known, may_wait, new_runs, notice_evictions, read_clock
from nokv._ext.sst.zstd cimport load_zstd, zstd_decompress, zstd_raw_size

import mmap

from nokv._ext.base.disk import FileMap
from nokv._ext.sst.residency import NotInMemory
from nokv.errors import Corruption, NotSupported, UsageError

cdef extern from "pages.h":
    void nokv_start_writing(int fd, int64_t offset, int64_t size) noexcept nogil
    void nokv_will_need(const iovec* ranges, int count) noexcept nogil

cdef enum:
    STRIDE_BYTES = 128 << 10            # Linux may cut a longer request short.
    STRIDES_MAX = 8                     # Maximum number of requests for one value. The kernel's read-ahead does the rest.
    FILE_HEADER = 32
    RECORD_HEADER = 24
    PREFIX_MAX = 65537                  # the largest family || user key
    SIZE_BYTES = 4                      # a compressed value begins with its uncompressed size
    LZ77_RATIO_MAX = 9400               # a token of 7 bytes copies at most 65,535, and 65,535 / 7 is just below this
    # Values of the transaction layer's families and of local state stay in the tables.
    FAMILY_LOCK = 2
    FAMILY_LOCAL = 4

cdef enum:                              # Offsets of fields. At offset 0, a record has its value's CRC, and a reference its form.
    FILE_VERSION = 8
    FILE_NUMBER = 12
    FILE_FORM = 20
    FILE_CRC = 28
    RECORD_VALUE_SIZE = 4
    RECORD_KEY_SIZE = 8
    RECORD_SEQUENCE = 12
    RECORD_HEADER_CRC = 20
    REFERENCE_CRC = 1
    REFERENCE_VALUE_SIZE = 5
    REFERENCE_NUMBER = 9
    REFERENCE_OFFSET = 17

cdef size_t CHUNK = 256 << 10           # a file is written in aligned pieces of this size, for the reasons in tablefile.pyx
_KNOBS = {"CHUNK": <size_t>&CHUNK}

MAGIC = b"NOKVVAL\x01"
FORMAT_VERSION_PLAIN = 1
FORMAT_VERSION = 2                      # adds compressed values
HEADER_SIZE = FILE_HEADER
RECORD_HEADER_SIZE = RECORD_HEADER

cdef uint64_t PAGE_BYTES = mmap.PAGESIZE
cdef dict FORMS = {"none": FORM_PLAIN, "lz4": FORM_LZ77, "zstd": FORM_ZSTD}


cdef int tally(Tallies* t, uint64_t number, uint64_t bytes) noexcept nogil:
    """Add `bytes` to the count of the value file with this number. Return a CursorStatus."""
    cdef size_t i
    cdef Tally* larger
    # Consecutive entries mostly refer to the same file.
    if t.last < t.count and t.items[t.last].number == number:
        t.items[t.last].bytes += bytes
        return CURSOR_OK
    for i in range(t.count):
        if t.items[i].number == number:
            t.last = i
            t.items[i].bytes += bytes
            return CURSOR_OK
    if t.count == t.room:
        larger = <Tally*>realloc(t.items, (t.room * 2 + 8) * sizeof(Tally))
        if larger == NULL:
            return CURSOR_NO_MEMORY
        t.items = larger
        t.room = t.room * 2 + 8
    t.items[t.count].number = number
    t.items[t.count].bytes = bytes
    t.last = t.count
    t.count += 1
    return CURSOR_OK


# -- references -------------------------------------------------------------------------------------------------------
cdef bint read_reference(const Slice* stored, Reference* out) noexcept nogil:
    if stored.size != REFERENCE_SIZE or not FORM_PLAIN <= stored.data[0] <= FORM_ZSTD:
        return False
    out.form = stored.data[0]
    out.crc = get_fixed32(stored.data + REFERENCE_CRC)
    out.size = get_fixed32(stored.data + REFERENCE_VALUE_SIZE)
    out.number = get_fixed64(stored.data + REFERENCE_NUMBER)
    out.offset = get_fixed64(stored.data + REFERENCE_OFFSET)
    return out.size <= VALUE_BYTES_MAX


cdef inline void put_reference(uint8_t* out, const Reference* ref) noexcept nogil:
    out[0] = ref.form
    put_fixed32(out + REFERENCE_CRC, ref.crc)
    put_fixed32(out + REFERENCE_VALUE_SIZE, ref.size)
    put_fixed64(out + REFERENCE_NUMBER, ref.number)
    put_fixed64(out + REFERENCE_OFFSET, ref.offset)


cdef inline bint inside(const Reference* ref, uint64_t size) noexcept nogil:
    """Return True if the referenced bytes are within the records of a file of this size."""
    return ref.offset >= FILE_HEADER and ref.offset <= size and ref.size <= size - ref.offset


cdef ValueFile file_of(dict values, const Reference* ref):
    """Return the file that a reference names. Raise Corruption if it is unknown, or too short for the value."""
    cdef ValueFile file = None if values is None else values.get(ref.number)
    if file is None:
        raise Corruption(f"a table refers to value file {ref.number}, which the manifest does not name")
    if not inside(ref, file.size):
        raise Corruption("a value lies beyond the end of its file", path=file.path, offset=ref.offset, expected=ref.size,
                         found=file.size)
    return file


cdef inline size_t expanded_size(const Reference* ref, const uint8_t* stored, uint8_t form_of_file) noexcept nogil:
    """Return the size that a compressed value states, or 0 if it is impossible."""
    cdef size_t size = get_fixed32(stored) if ref.size > SIZE_BYTES and ref.form == form_of_file else 0
    if size == 0 or size > VALUE_BYTES_MAX:
        return 0
    if ref.form == FORM_LZ77:
        return size if size // LZ77_RATIO_MAX <= ref.size else 0
    return size if zstd_raw_size(stored + SIZE_BYTES, ref.size - SIZE_BYTES) == size else 0


cdef inline int decompress(const Reference* ref, const uint8_t* stored, uint8_t* out, size_t size) noexcept nogil:
    """Decompress a value. Any bytes are safe. Return a CursorStatus."""
    cdef int status
    if ref.form == FORM_LZ77:
        status = CURSOR_OK if lz77_decompress(stored + SIZE_BYTES, ref.size - SIZE_BYTES, out, size) else CURSOR_CORRUPT
    else:
        status = zstd_decompress(NULL, stored + SIZE_BYTES, ref.size - SIZE_BYTES, out, size)
    return CURSOR_CORRUPT if is_lost(stored, ref.size) else status


cdef inline bint is_in_memory(ValueFile file, const Reference* ref) noexcept:
    read_clock()
    return ref.size == 0 or are_known(file.runs, file.base, ref.offset, ref.size)


cdef void request(ValueFile file, const Reference* ref) noexcept:
    """Ask the disk for a value, without waiting for it. A page fault would read the device's whole read-ahead window."""
    cdef iovec[STRIDES_MAX] strides
    cdef uint64_t at = ref.offset & ~(PAGE_BYTES - 1), end = ref.offset + ref.size
    cdef int count = 0
    while at < end and count < STRIDES_MAX:
        strides[count].iov_base = <void*>(file.base + at)
        strides[count].iov_len = min(end - at, <uint64_t>STRIDE_BYTES)
        at += STRIDE_BYTES
        count += 1
    with nogil:
        nokv_will_need(strides, count)


def request_values(dict values not None, list entries not None):
    """Ask the disk for the values of `entries`, each of which ends with a reference. It is left to read_value to report damage."""
    cdef Reference ref
    cdef Slice stored
    cdef ValueFile file
    cdef bytes entry
    for entry in entries:
        if len(entry) < REFERENCE_SIZE or not may_wait():
            continue
        stored = Slice(<const uint8_t*>PyBytes_AS_STRING(entry) + len(entry) - REFERENCE_SIZE, REFERENCE_SIZE)
        file = values.get(ref.number) if read_reference(&stored, &ref) else None
        if file is not None and inside(&ref, file.size) and not is_in_memory(file, &ref):
            request(file, &ref)


cdef bytes read_from_file(ValueFile file, Reference ref):
    """Read, check and decompress the value that a reference names. This releases the GIL, because it may be on the disk."""
    cdef bytes value
    cdef uint8_t* out
    cdef uint32_t crc = 0
    cdef size_t size
    cdef int status
    cdef const uint8_t* data = file.base + ref.offset
    spend(ref.size)
    cdef bint in_memory = is_in_memory(file, &ref)
    if not in_memory:
        if not may_wait():
            raise NotInMemory
        notice_evictions()
        request(file, &ref)
        if ref.form != FORM_PLAIN:
            # `expanded_size` reads the value with the GIL held. Computing the checksum first loads its pages without the GIL.
            with nogil:
                crc = crc32c(0, data, ref.size)
    size = ref.size if ref.form == FORM_PLAIN else expanded_size(&ref, data, file.form)
    if ref.form != FORM_PLAIN:
        spend(size)
    value = PyBytes_FromStringAndSize(NULL, size)
    out = <uint8_t*>PyBytes_AS_STRING(value)
    with nogil:
        if ref.form == FORM_PLAIN:
            crc = crc32c_copy(0, out, data, size)
            status = CURSOR_OK
        else:
            # Decoding comes first, because it has work to do while the bytes are loaded into the processor's cache.
            status = decompress(&ref, data, out, size) if size else CURSOR_CORRUPT
            if in_memory:               # otherwise the checksum was computed above
                crc = crc32c(0, data, ref.size)
    # Report a wrong checksum first, because it is the cause of any failure to decode.
    if crc != ref.crc:
        raise file._damaged(ref.offset, "the checksum of a value does not match", ref.crc, crc)
    if not in_memory:
        forget_faults()
        mark_known(file.runs, file.base, ref.offset, ref.size)
    if status == CURSOR_NO_MEMORY:
        raise MemoryError
    if status != CURSOR_OK:
        raise file._damaged(ref.offset, "a compressed value cannot be decoded to its stated size")
    return value


cdef inline Reference parsed(const Slice* stored) except *:
    cdef Reference ref
    if not read_reference(stored, &ref):
        raise Corruption("a reference to a value file is malformed")
    return ref


cdef bytes read_through_cache(dict values, const Slice* stored, bint is_get):
    """Return a value from the block cache, or else read it and offer it to the cache. Only a get may evict other values."""
    cdef Reference ref = parsed(stored)
    cdef ValueFile file = file_of(values, &ref)
    cdef Slice contents, no_key = Slice(stored.data, 0)
    cdef uint64_t version = 0
    cdef bint admitted
    if file.cache is None:
        return read_from_file(file, ref)
    cdef CachedBlock* block = find_value(file.cache.data, &file.decoded, ref.offset, no_key, &version, &contents)
    if block != NULL:
        spend(contents.size)
        return value_of(block, contents)
    cdef bytes value = read_from_file(file, ref)
    contents = Slice(<const uint8_t*>PyBytes_AS_STRING(value), len(value))
    if not is_get:
        admitted = scan_admits(file.cache.data, &file.decoded, ref.offset, no_key, contents.size)
    elif ref.form == FORM_ZSTD:         # decoding it is so slow that a get does not wait for a second read
        admitted = admits(file.cache.data, contents.size)
    else:
        admitted = get_admits(file.cache.data, &file.decoded, ref.offset, contents.size)
    if admitted:
        add_value(file.cache.data, &file.decoded, ref.offset, no_key, KIND_PUT, contents, <PyObject*>value)
    return value


cdef bytes read_value(dict values, const Slice* stored):
    return read_through_cache(values, stored, is_get=False)


cdef bytes get_value(dict values, const Slice* stored):
    return read_through_cache(values, stored, is_get=True)


def decode_reference(bytes stored not None):
    """Return (file number, offset, stored size, crc) of a reference. Raise Corruption if it is malformed."""
    cdef Slice s = Slice(<const uint8_t*>PyBytes_AS_STRING(stored), len(stored))
    cdef Reference ref = parsed(&s)
    return ref.number, ref.offset, ref.size, ref.crc


def resolve_reference(dict values not None, bytes stored not None):
    """Return the value that a reference points to, from its file and never from the block cache."""
    cdef Slice s = Slice(<const uint8_t*>PyBytes_AS_STRING(stored), len(stored))
    cdef Reference ref = parsed(&s)
    return read_from_file(file_of(values, &ref), ref)


# -- reading ----------------------------------------------------------------------------------------------------------
cdef uint32_t header_crc(uint64_t number, uint64_t offset, const uint8_t* header, const uint8_t* key, size_t key_size) noexcept nogil:
    """Return the checksum of a record's header and key. It covers the file's number and the offset, so a misplaced record fails."""
    cdef uint8_t covered[16 + RECORD_HEADER_CRC]
    put_fixed64(covered, number)
    put_fixed64(covered + 8, offset)
    memcpy(covered + 16, header, RECORD_HEADER_CRC)
    return crc32c(crc32c(0, covered, sizeof(covered)), key, key_size)


@cython.no_gc_clear          # what a view points into must outlive it, even when a cycle is collected
cdef class ValueFile:
    """A mapped value file. If `number` or `size` is given, the file must have that number or size."""

    def __init__(self, buffer, str path not None, number=None, size=None, BlockCache cache=None):
        cdef uint64_t total = len(buffer)
        cdef uint32_t found
        self.path = path
        self.cache = cache
        if total < FILE_HEADER:
            raise self._damaged(0, "the file is shorter than its header")
        self.data = buffer
        disown(self)
        disown_slice(self.data)
        disown_buffer(buffer)
        self.base = &self.data[0]
        self.size = total
        if type(getattr(buffer, "obj", None)) is FileMap:
            self.runs = new_runs(total, buffer.obj.owned)
            self.mapping = buffer.obj
        with nogil:                     # the disk may have to read the header
            found = crc32c(0, self.base, FILE_CRC)
        if bytes(self.data[:FILE_VERSION]) != MAGIC or found != get_fixed32(self.base + FILE_CRC):
            raise self._damaged(0, "the header of the value file is damaged")
        version = get_fixed32(self.base + FILE_VERSION)
        if version not in (FORMAT_VERSION_PLAIN, FORMAT_VERSION):
            raise NotSupported(
                f"{path}: value file format version {version}, this program reads up to {FORMAT_VERSION}",
                hint="open the directory with the release that wrote it, or a newer one",
            )
        self.form = FORM_PLAIN if version == FORMAT_VERSION_PLAIN else self.base[FILE_FORM]
        if self.form not in FORMS.values():
            raise self._damaged(FILE_FORM, "the value file states an unknown compression", None, self.form)
        if self.form == FORM_ZSTD:
            load_zstd()
        self.number = get_fixed64(self.base + FILE_NUMBER)
        if number is not None and self.number != number:
            raise self._damaged(FILE_NUMBER, "the value file has another number", number, self.number)
        if size is not None and total != size:
            raise self._damaged(min(total, size), "the value file has another size", size, total)

    def __dealloc__(self):
        if self.cache is not None:
            forget_decoded(self.cache.data, &self.decoded)
        free(self.runs)

    @property
    def compression(self):
        """The compression of the values in it that have shrunk: "none", "lz4" or "zstd"."""
        return {form: name for name, form in FORMS.items()}[self.form]

    cdef _damaged(self, uint64_t offset, str reason, expected=None, found=None):
        """Return the Corruption error for damage at `offset`. Raise Unreadable instead if the disk has failed to read the file."""
        if offset < self.size:
            check_read(self.base + offset, self.size - offset)
        check_read(self.base, self.size)
        return Corruption(reason, path=self.path, offset=offset, expected=expected, found=found)

    def records(self, *, bint check=False, uint64_t start=FILE_HEADER):
        """Yield (offset, family || user key, sequence, value size, value crc) for every record, in order.

        With `check`, verify the values as well. Raise Corruption at the first damaged record."""
        cdef uint64_t offset = start
        cdef uint32_t size, key_size
        while offset < self.size:
            if self.size - offset < RECORD_HEADER:
                raise self._damaged(offset, "the value file ends inside a record's header")
            size = get_fixed32(self.base + offset + RECORD_VALUE_SIZE)
            key_size = get_fixed32(self.base + offset + RECORD_KEY_SIZE)
            if key_size == 0 or key_size > PREFIX_MAX or size > VALUE_BYTES_MAX or \
                    <uint64_t>key_size + size > self.size - offset - RECORD_HEADER:
                raise self._damaged(offset, "a record runs past the end of the value file, or is too large")
            if header_crc(self.number, offset, self.base + offset, self.base + offset + RECORD_HEADER, key_size) != \
                    get_fixed32(self.base + offset + RECORD_HEADER_CRC):
                raise self._damaged(offset, "the header of a record in a value file is damaged")
            if check:
                self._check_value(offset + RECORD_HEADER + key_size, size, get_fixed32(self.base + offset))
            yield (
                offset,
                PyBytes_FromStringAndSize(<const char*>self.base + offset + RECORD_HEADER, key_size),
                get_fixed64(self.base + offset + RECORD_SEQUENCE),
                size,
                get_fixed32(self.base + offset),
            )
            offset += RECORD_HEADER + <uint64_t>key_size + size

    def _check_value(self, uint64_t offset, uint32_t size, uint32_t expected):
        cdef uint32_t found
        with nogil:
            found = crc32c(0, self.base + offset, size)
        if found != expected:
            raise self._damaged(offset, "the checksum of a value does not match", expected, found)

    def verify(self):
        """Check every byte and return the number of records. Raise Corruption at the first damage."""
        cdef uint64_t count = 0
        for _ in self.records(check=True):
            count += 1
        return count


def check_references(OwnedCursor source not None, dict values not None, bint check=False):
    """Check that every reference under the cursor leads to a record with its key, size and checksum, and return their number.

    With `check`, verify the values as well. A Corruption error names the value file and the offset."""
    cdef Cursor* c = source.c
    cdef Slice stored
    cdef Reference ref
    cdef ValueFile file
    cdef uint64_t count = 0, start
    cdef size_t key_size
    cdef int kind
    source.seek_first()
    while c.valid:
        key_size = c.key.size - TRAILER_SIZE
        kind = kind_of(read_trailer(c.key.data + key_size))
        if kind_is_reference(kind):
            stored = c.value
            if kind == KIND_EXPIRING_REFERENCE:
                if stored.size < EXPIRY_SIZE:
                    raise Corruption("a stored value is malformed", found=kind)
                stored.data += EXPIRY_SIZE
                stored.size -= EXPIRY_SIZE
            if not read_reference(&stored, &ref):
                raise Corruption("a reference to a value file is malformed")
            file = file_of(values, &ref)
            start = ref.offset - key_size - RECORD_HEADER
            if (ref.offset < FILE_HEADER + RECORD_HEADER + key_size
                    or get_fixed32(file.base + start) != ref.crc
                    or get_fixed32(file.base + start + RECORD_VALUE_SIZE) != ref.size
                    or get_fixed32(file.base + start + RECORD_KEY_SIZE) != key_size
                    or memcmp(file.base + start + RECORD_HEADER, c.key.data, key_size) != 0):
                raise file._damaged(ref.offset, "a reference does not lead to its record")
            if check:
                file._check_value(ref.offset, ref.size, ref.crc)
            count += 1
        c.ops.next(c)
    source.check()
    return count


# -- writing ----------------------------------------------------------------------------------------------------------
cdef inline bint has_open_file(ValueSink sink) noexcept nogil:
    """Return True if the sink has begun a file that it has not ended yet. No file has the number 0."""
    return sink.number != 0


cdef class ValueSink:
    """Receives the large values of a flush, a compaction or an export.

    threshold   values of this size or more go to a file; 0 disables that
    compression "none", "lz4" or "zstd", with `level`; only "none" writes files of version 1
    values      the files that the input may refer to
    rewrite     the numbers of the input files whose values must be copied to a new file
    inlines     if true, replace each reference by its value, as an exported table requires
    sync_bytes  a file is synced each time it has grown by this much; 0 syncs it only at its end
    create      a function that begins a value file and returns (number, path, file)
    remove      a function that removes the file at a path; `abort` calls it
    """

    def __cinit__(self, *args, **kwargs):
        self.sources = NULL
        self.dead.items = NULL

    def __init__(self, dict values, *, uint64_t threshold=0, str compression="none", int level=1, rewrite=(),
                 bint inlines=False, uint64_t file_bytes_max=1 << 28, uint64_t sync_bytes=0, create=None, remove=None):
        cdef ValueFile file
        cdef size_t i = 0
        self.values = {} if values is None else values
        self.threshold = threshold
        self.form = FORMS[compression]
        self.compressor = ZstdCompressor(level) if self.form == FORM_ZSTD else None
        self.inlines = inlines
        self.file_bytes_max = file_bytes_max
        self.sync_bytes = sync_bytes
        self.create = create
        self.remove = remove
        self.finished = []
        self.sources = <Source*>calloc(len(self.values) + 1, sizeof(Source))
        if self.sources == NULL:
            raise MemoryError
        for number in sorted(self.values):
            file = self.values[number]
            self.sources[i].number = number
            self.sources[i].base = file.base
            self.sources[i].size = file.size
            self.sources[i].form = file.form
            self.sources[i].rewrite = number in rewrite
            i += 1
        self.source_count = i

    def __dealloc__(self):
        free(self.sources)
        free(self.pending.data)
        free(self.expanded.data)
        free(self.compressed.data)
        free(self.dead.items)

    cdef Source* source(self, uint64_t number) noexcept nogil:
        """Return the input file with this number, or NULL."""
        cdef size_t low = 0, high = self.source_count, middle
        if self.source_last < high and self.sources[self.source_last].number == number:
            return &self.sources[self.source_last]
        while low < high:
            middle = low + (high - low) // 2
            if self.sources[middle].number < number:
                low = middle + 1
            else:
                high = middle
        if low == self.source_count or self.sources[low].number != number:
            return NULL
        self.source_last = low
        return &self.sources[low]

    cdef bint wants(self, int kind, const uint8_t* prefix, const Slice* value) noexcept nogil:
        """Return True if the entry must go through `convert`."""
        if kind_is_reference(kind):
            return True
        if self.threshold == 0 or not kind_is_value(kind) or FAMILY_LOCK <= prefix[0] <= FAMILY_LOCAL:
            return False
        return value.size >= self.threshold + (EXPIRY_SIZE if kind_expires(kind) else 0)

    cdef int drop(self, int kind, Slice value) noexcept nogil:
        """Count the value of an entry that is left out of the output as garbage."""
        cdef Reference ref
        if not kind_is_reference(kind) or self.inlines:
            return CURSOR_OK
        if kind_expires(kind) and value.size >= EXPIRY_SIZE:
            value.data += EXPIRY_SIZE
            value.size -= EXPIRY_SIZE
        if not read_reference(&value, &ref):
            return CURSOR_CORRUPT
        return tally(&self.dead, ref.number, ref.size)

    cdef int convert(self, int* kind, const uint8_t* prefix, size_t prefix_size, uint64_t sequence, Slice* value,
                     Slice packed, Tallies* referenced) noexcept nogil:
        """Replace `kind` and `value` by what the table must store. The new value is valid until the next call.

        `packed` is empty, or the value as a writer has packed it for a table of format 4."""
        cdef Reference ref
        cdef Slice body = value[0]
        cdef Source* from_file
        cdef size_t expiry_size = EXPIRY_SIZE if kind_expires(kind[0]) else 0
        cdef int status
        cdef int form = FORM_PLAIN
        if body.size < expiry_size:
            return CURSOR_CORRUPT
        body.data += expiry_size
        body.size -= expiry_size

        # 1. A reference is copied as it is, unless its value has to go into the table or into a new file.
        if kind_is_reference(kind[0]):
            if not read_reference(&body, &ref):
                return CURSOR_CORRUPT
            from_file = self.source(ref.number)
            if not self.inlines and (from_file == NULL or not from_file.rewrite):
                return tally(referenced, ref.number, ref.size)
            status = self.resolve(&ref, &body)
            if status != CURSOR_OK:
                return status
            if self.inlines:
                kind[0] = KIND_EXPIRING_PUT if expiry_size else KIND_PUT
                if expiry_size or ref.form != FORM_PLAIN:
                    status = self.expand(&ref, Slice(value.data, expiry_size), &body)
                value[0] = body
                return status
            status = tally(&self.dead, ref.number, ref.size)
            if status != CURSOR_OK:
                return status
            self.rewritten_bytes += ref.size
            # The stored bytes can be copied if they have the new file's form. Any other compression is undone first.
            if ref.form == self.form:
                form = ref.form
            elif ref.form != FORM_PLAIN:
                status = self.expand(&ref, Slice(value.data, 0), &body)
                if status != CURSOR_OK:
                    return status

        # 2. Compress the value, or take over what a writer has compressed already.
        if form != self.form:
            if packed.size and self.form == FORM_LZ77 and body.size >= LZ77_SIZE_MIN:
                form = self.adopt(packed, expiry_size, &body)
            else:
                form = self.compress(&body)
            if form < 0:
                return form

        # 3. Store it, and give the table a reference. An expiry stays in the table, where a reader can judge it.
        ref.form = <uint8_t>form
        status = self.store(prefix, prefix_size, sequence, &body, &ref)
        if status != CURSOR_OK:
            return status
        if expiry_size:
            memcpy(self.room, value.data, expiry_size)
        put_reference(&self.room[0] + expiry_size, &ref)
        kind[0] = KIND_EXPIRING_REFERENCE if expiry_size else KIND_REFERENCE
        value.data = &self.room[0]
        value.size = expiry_size + REFERENCE_SIZE
        return tally(referenced, ref.number, ref.size)

    cdef int resolve(self, Reference* ref, Slice* out) noexcept nogil:
        """Find and check the stored bytes of a reference. Return a CursorStatus.

        This cannot raise, so it leaves the details of a failure in the `bad_` fields for `raise_error`."""
        cdef Source* file = self.source(ref.number)
        self.bad_number = ref.number
        self.bad_offset = ref.offset
        self.bad_expected = ref.crc
        self.bad_found = 0
        if file == NULL or not inside(ref, file.size):
            return CURSOR_CORRUPT
        self.bad_found = crc32c(0, file.base + ref.offset, ref.size)
        if self.bad_found != ref.crc:
            return CURSOR_CORRUPT
        self.bad_number = 0
        out.data = file.base + ref.offset
        out.size = ref.size
        return CURSOR_OK

    cdef int expand(self, const Reference* ref, Slice expiry, Slice* value) noexcept nogil:
        """Replace a stored value by `expiry` and the user's bytes."""
        cdef size_t size = ref.size if ref.form == FORM_PLAIN else expanded_size(ref, value.data, self.source(ref.number).form)
        cdef int status
        if not reserve(&self.expanded, EXPIRY_SIZE + size):
            return CURSOR_NO_MEMORY
        memcpy(self.expanded.data, expiry.data, expiry.size)
        if ref.form == FORM_PLAIN:
            memcpy(self.expanded.data + expiry.size, value.data, size)
            status = CURSOR_CORRUPT if is_lost(value.data, size) else CURSOR_OK
        else:
            status = decompress(ref, value.data, self.expanded.data + expiry.size, size) if size else CURSOR_CORRUPT
        if status == CURSOR_CORRUPT:
            self.bad_number = ref.number
        value[0] = Slice(self.expanded.data, expiry.size + size)
        return status

    cdef int compress(self, Slice* value) noexcept nogil:
        """Replace a value by its compressed form if that saves an eighth. Return its form, or a negative CursorStatus."""
        cdef size_t size, room = value.size - value.size // 8
        if room <= SIZE_BYTES:
            return FORM_PLAIN
        if not reserve(&self.compressed, room):
            return CURSOR_NO_MEMORY
        if self.form == FORM_LZ77:
            size = lz77_compress(value.data, value.size, self.compressed.data + SIZE_BYTES, room - SIZE_BYTES)
        else:
            size = self.compressor.compress(value.data, value.size, self.compressed.data + SIZE_BYTES, room - SIZE_BYTES)
        if size == 0 or is_lost(value.data, value.size):        # `store` reports the loss
            return FORM_PLAIN
        put_fixed32(self.compressed.data, <uint32_t>value.size)
        value[0] = Slice(self.compressed.data, SIZE_BYTES + size)
        return self.form

    cdef int adopt(self, Slice packed, size_t expiry_size, Slice* value) noexcept nogil:
        """Like `compress`, but take the compressed block from the packed value."""
        cdef Reader r = reader(packed.data + expiry_size, packed.size - expiry_size)
        cdef uint64_t stated = 0
        if not read_varint(&r, &stated) or stated != value.size:
            return CURSOR_CORRUPT
        if not reserve(&self.compressed, SIZE_BYTES + left(&r)):
            return CURSOR_NO_MEMORY
        put_fixed32(self.compressed.data, <uint32_t>stated)
        memcpy(self.compressed.data + SIZE_BYTES, r.pos, left(&r))
        value[0] = Slice(self.compressed.data, SIZE_BYTES + left(&r))
        return FORM_LZ77

    cdef int store(self, const uint8_t* prefix, size_t prefix_size, uint64_t sequence, const Slice* value,
                   Reference* out) noexcept nogil:
        """Append a record, in a new file if the current one is full, and fill in `out` except its form. Return a
        CursorStatus."""
        cdef uint8_t[RECORD_HEADER] header
        cdef int status = CURSOR_OK
        if not has_open_file(self) or self.written + self.pending.size >= self.file_bytes_max:
            status = self.begin_file()
        if status != CURSOR_OK:
            return status
        cdef uint64_t start = self.written + self.pending.size
        out.crc = crc32c(0, value.data, value.size)
        out.size = <uint32_t>value.size
        out.number = self.number
        out.offset = start + RECORD_HEADER + prefix_size
        put_fixed32(header, out.crc)
        put_fixed32(header + RECORD_VALUE_SIZE, out.size)
        put_fixed32(header + RECORD_KEY_SIZE, <uint32_t>prefix_size)
        put_fixed64(header + RECORD_SEQUENCE, sequence)
        put_fixed32(header + RECORD_HEADER_CRC, header_crc(self.number, start, header, prefix, prefix_size))
        self.records += 1
        self.value_bytes += value.size
        # CURSOR_OK is 0, so this stops at the first error.
        status = self.put(header, RECORD_HEADER) or self.put(prefix, prefix_size) or self.put(value.data, value.size)
        if status == CURSOR_OK and is_lost(value.data, value.size):     # the page may have been lost even if the checksum matched
            self.lost = value[0]
            return CURSOR_CORRUPT
        return status

    cdef int put(self, const uint8_t* data, size_t size) noexcept nogil:
        """Append bytes to the file, and write each piece that they complete."""
        cdef size_t part
        while size:
            part = min(size, CHUNK - self.pending.size % CHUNK)
            if not append(&self.pending, data, part):
                return CURSOR_NO_MEMORY
            if self.pending.size >= CHUNK and self.write_pending() != CURSOR_OK:
                return CURSOR_IO
            data += part
            size -= part
        return CURSOR_OK

    cdef int begin_file(self) noexcept with gil:
        """End the current file, if there is one, and begin the next. Return a CursorStatus."""
        cdef uint8_t[FILE_HEADER] head
        try:
            if has_open_file(self):
                self._end_file()
            self.number, self.path, self.file = self.create()
            self.written = self.started = self.records = self.value_bytes = 0
            memcpy(head, <const uint8_t*><const char*>(<bytes>MAGIC), len(MAGIC))
            put_fixed32(head + FILE_VERSION, FORMAT_VERSION_PLAIN if self.form == FORM_PLAIN else FORMAT_VERSION)
            put_fixed64(head + FILE_NUMBER, self.number)
            put_fixed64(head + FILE_FORM, 0 if self.form == FORM_PLAIN else self.form)
            put_fixed32(head + FILE_CRC, crc32c(0, head, FILE_CRC))
            return self.put(head, FILE_HEADER)
        except BaseException as error:  # raised again as soon as the C loop has stopped
            self.error = error
            return CURSOR_IO

    cdef int write_pending(self) noexcept with gil:
        """Write the buffer, and then sync the file or at least start its writeback. Return a CursorStatus."""
        cdef int descriptor
        try:
            self._write()
            descriptor = getattr(self.file, "descriptor", -1)
            # `started` is the size of the file before this write. Sync if the write has passed a multiple of `sync_bytes`.
            if self.sync_bytes and self.started // self.sync_bytes < self.written // self.sync_bytes:
                self.file.sync()
            elif descriptor >= 0:       # otherwise the disk would be idle until the final sync
                with nogil:
                    nokv_start_writing(descriptor, <int64_t>self.started, <int64_t>(self.written - self.started))
            self.started = self.written
            return CURSOR_OK
        except BaseException as error:  # raised again as soon as the C loop has stopped
            self.error = error
            return CURSOR_IO

    cdef _write(self):
        """Write and empty the buffer."""
        cdef const uint8_t* data = self.pending.data
        cdef size_t size = self.pending.size
        cdef Py_ssize_t done
        self.pending.size = 0
        while size:
            done = self.file.write(PyMemoryView_FromMemory(<char*>data, <Py_ssize_t>size, PyBUF_READ))
            if done <= 0:
                raise OSError(EIO, "nothing was written")
            data += done
            size -= done
            self.written += done

    cdef _end_file(self):
        """Write the rest of the open file, sync and close it, and add it to `finished`."""
        self._write()
        self.file.sync()
        self.file.close()
        self.finished.append((self.number, self.path, self.written, self.records, self.value_bytes))
        self.number = 0
        self.file = None

    cdef raise_error(self, int status):
        """Raise the error of `convert` or `drop`. Do nothing if `status` did not come from them."""
        cdef ValueFile file
        if self.error is not None:
            error, self.error = self.error, None
            raise error
        if status == CURSOR_CORRUPT:
            if self.lost.size:
                check_read(self.lost.data, self.lost.size)
            file = self.values.get(self.bad_number) if self.bad_number else None
            if file is not None:
                checksum_matches = self.bad_expected == self.bad_found
                reason = "a value cannot be decoded" if checksum_matches else "the checksum of a value does not match"
                raise file._damaged(self.bad_offset, reason, self.bad_expected, self.bad_found)
            if self.bad_number:
                raise Corruption(f"a table refers to value file {self.bad_number}, which the manifest does not name")

    def finish(self):
        """Sync the new files, and return (number, path, size, records, bytes of values) for each."""
        if has_open_file(self):
            self._end_file()
        return self.finished

    def abort(self):
        """Remove the files that were written. If one cannot be removed, the next open removes it."""
        paths = [path for _, path, _, _, _ in self.finished]
        if has_open_file(self):
            paths.append(self.path)
            try:
                self.file.close()
            except OSError:
                pass
            self.number = 0
            self.file = None
        self.finished = []
        for path in paths:
            try:
                self.remove(path)
            except OSError:
                pass

    def dead_bytes(self):
        """Return, by file number, the bytes of values that the old tables referred to and the new ones do not."""
        cdef size_t i
        return {self.dead.items[i].number: self.dead.items[i].bytes for i in range(self.dead.count)}
