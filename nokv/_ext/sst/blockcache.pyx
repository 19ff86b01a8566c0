"""The block cache: a list of blocks from newest to oldest, guarded by the GIL.

A block is an expanded block of table format 1 or 2, or a *frame*: a group of zstd that a get has decoded (cachedgroup.pxd), or a
single value (cachedvalue.pxd). All other data is read from the page cache. Hash indexes in memory (memoryindex.pxd) share the
capacity.

A hit only marks the block's `Home`. When the cache exceeds its capacity, it walks the list from the old end. A block that was
used since the last walk gets a second chance, and any other is evicted.

A table of format 1 or 2 has a `Home` for each block. Frames are too many for that, so each file has a hash table of those that
are cached. Scans evict no frames, and compactions do not use them. A full cache admits only a random few of the frames that miss.
A popular one soon gets in, while gets that are spread over far more data seldom pay for a copy and an eviction.

A point read borrows a block and copies the value before it releases the GIL, so it needs no reference count. An evicted block
therefore waits in a list, the *limbo*, and is freed only when the next block is added, or by the last cursor that holds it.

glibc gives each thread a heap of its own, and keeps freed memory in the heap that it came from. If threads simply freed each
other's frames and allocated new ones, each heap would grow to the whole capacity. So a small frame that is evicted becomes a
spare for the next one of its size class. A large frame is a mapping of its own, and any other frame that is freed gives its
pages back to the system, as does its bytes object.
"""

from cpython.object cimport PyObject
from libc.stdint cimport uint8_t, uint32_t, uint64_t
from libc.stdlib cimport calloc, free, malloc
from posix.mman cimport MAP_ANON, MAP_FAILED, MAP_PRIVATE, PROT_READ, PROT_WRITE, mmap, munmap
from posix.unistd cimport _SC_PAGESIZE, sysconf

from nokv._ext.runtime.lock cimport is_reading
from nokv._ext.sst.frames cimport (
    FRAME_BYTES_MAX,
    FRAME_DIVISOR,
    ValueRules,
    count_lookup,
    load_shared,
    nokv_load_relaxed,
    nokv_store_relaxed,
    spread,
    store_shared,
)

cdef extern from *:
    """
    #include <stdlib.h>

    static void nokv_keep_freed_memory(void) {
        void* volatile piece = malloc(4u << 20);
        free(piece);
    }
    """
    void nokv_keep_freed_memory() noexcept nogil

cdef extern from "Python.h" nogil:      # These need the GIL, but run no Python code for a bytes object.
    char* PyBytes_AS_STRING(PyObject* value)
    Py_ssize_t PyBytes_GET_SIZE(PyObject* value)
    void Py_DECREF(PyObject* value)

cdef extern from "pairs.h":
    bint nokv_is_unused(PyObject* value) noexcept nogil

cdef extern from "pages.h":
    void nokv_unmap_pages(void* start, size_t size) noexcept nogil

cdef enum:
    FIRST_HITS = 8                      # A store that was just opened is warm (residency.pyx) after this many hits in a row.
    SECOND_CHANCES_MAX = 1024           # Limit for one eviction pass, which would otherwise walk the whole list if all blocks are in use.
    SPARES_DIVISOR = 8                  # Spares may take capacity / SPARES_DIVISOR, in addition to the capacity.
    BUCKETS_PER_FRAME_MAX = 4           # A hash table with more buckets than this for each frame shrinks.
    SMALL_FRAME_BYTES = 64 << 10        # Frames up to this size have size classes, and are reused as spares.
    MAPPINGS_MAX = 8192                 # Maximum number of mapped frames. Linux allows a process 65,530 mappings.
    SIZE_CLASSES = 80                   # `size_class` returns at most 72, for SMALL_FRAME_BYTES.
    NO_SIZE_CLASS = -1                  # The result of `size_class` for a larger frame.
    CLASSES_PER_DOUBLING = 8
    SMALLEST_STEP_BITS = 5              # The smallest classes are 2 ** 5 bytes apart.

cdef size_t PAGE_BYTES = sysconf(_SC_PAGESIZE)
cdef uint64_t ADMIT_EVERY = 16          # a full cache admits one in this many frames, on average
cdef size_t SHARED_BYTES_MIN = 32768    # Too much of a smaller bytes object is in partial pages, which its eviction cannot give back.
_KNOBS = {"ADMIT_EVERY": <size_t>&ADMIT_EVERY, "SHARED_BYTES_MIN": <size_t>&SHARED_BYTES_MIN}

cdef struct Frame:                      # its contents follow it
    CachedBlock block                   # its size includes that of the frame's bytes object, if it has one
    DecodedFrames* owner
    Home home
    Frame* next                         # in its bucket, or among the spares
    uint64_t offset                     # in the file, or the name of a cached value
    size_t size                         # of the contents

cdef struct Cache:                      # CacheData with the fields that only this module needs
    CacheData data
    ValueRules rules                    # cachedvalue.pxd expects it right after `data`
    size_t spare_bytes                  # the total size of `spares`
    int trimmed_class                   # the class that has lost a spare last
    Frame* spares[SIZE_CLASSES]

# Until a process has freed a large allocation, glibc returns all freed memory to the system at once, and each page
# costs a fault when the next blocks need it. Afterwards glibc keeps up to twice that size.
nokv_keep_freed_memory()


cdef inline bint is_frame(const CachedBlock* block) noexcept nogil:
    """Return True if the block is the header of a Frame. An expanded block always has entries."""
    return block.count == 0


cdef void unlink(CacheData* cache, CachedBlock* block) noexcept nogil:
    if block.newer != NULL:
        block.newer.older = block.older
    else:
        cache.newest = block.older
    if block.older != NULL:
        block.older.newer = block.newer
    else:
        cache.oldest = block.newer
    block.newer = block.older = NULL


cdef void link_newest(CacheData* cache, CachedBlock* block) noexcept nogil:
    block.newer = NULL
    block.older = cache.newest
    if cache.newest != NULL:
        cache.newest.newer = block
    cache.newest = block
    if cache.oldest == NULL:
        cache.oldest = block


cdef void empty_limbo(CacheData* cache) noexcept nogil:
    """Release the evicted blocks, which are chained through `older`. No block may be borrowed at this time."""
    cdef CachedBlock* block = cache.limbo
    cdef CachedBlock* following
    cache.limbo = NULL
    while block != NULL:
        following = block.older
        block.older = NULL
        if not is_frame(block):
            release_block(block)
        elif block.references == 1:
            release_frame(<Cache*>cache, <Frame*>block)
        else:                           # A get holds the frame, and only the cache knows how to free it.
            block.older = cache.limbo
            cache.limbo = block
        block = following


cdef void remove_block(CacheData* cache, CachedBlock* block) noexcept nogil:
    """Remove a block from the cache. The cache's reference passes to the caller."""
    block.home.block = NULL
    block.home = NULL
    unlink(cache, block)
    cache.used -= block.size


cdef void insert_block(CacheData* cache, Home* home, CachedBlock* block) noexcept nogil:
    """Add a block as the newest one. The caller adds its size to `used`."""
    block.home = home
    block.references = 1
    home.block = block
    home.touched = False
    link_newest(cache, block)


cdef void evict(CacheData* cache) noexcept nogil:
    """Move blocks to limbo until the others fit. This is the CLOCK algorithm: a block that was used gets a second chance."""
    cdef CachedBlock* block
    cdef int chances = SECOND_CHANCES_MAX
    while cache.used > cache.capacity and cache.oldest != NULL:
        block = cache.oldest
        if block.home.touched and chances:
            chances -= 1
            block.home.touched = False
            unlink(cache, block)
            link_newest(cache, block)
        else:
            remove_block(cache, block)
            if is_frame(block):
                leave_bucket(<Frame*>block)
            block.older = cache.limbo
            cache.limbo = block


cdef void cache_reserve(CacheData* cache, size_t size) noexcept nogil:
    nokv_assert_gil()
    cache.used += size
    evict(cache)
    empty_limbo(cache)


# -- blocks of formats 1 and 2 ----------------------------------------------------------------------------------------
cdef CachedBlock* cache_add(CacheData* cache, Home* home, CachedBlock* made) noexcept nogil:
    nokv_assert_gil()
    if home.block != NULL:
        free(made)
        return home.block
    empty_limbo(cache)
    insert_block(cache, home, made)
    cache.used += made.size
    evict(cache)                        # this may evict `made` itself, which the caller can still borrow from limbo
    return made


cdef void cache_forget(CacheData* cache, Home* homes, size_t count) noexcept nogil:
    """Remove the blocks of a table that is being closed. None is borrowed, because a reader keeps its table open."""
    cdef CachedBlock* block
    cdef size_t i
    nokv_assert_gil()
    for i in range(count):
        block = homes[i].block
        if block != NULL:
            remove_block(cache, block)
            release_block(block)


# -- frames -----------------------------------------------------------------------------------------------------------
cdef CachedBlock* find_decoded(CacheData* cache, const DecodedFrames* frames, uint64_t offset, Slice* contents) noexcept nogil:
    nokv_assert_gil()
    cdef Frame* frame = find_frame(frames, offset)
    if frame == NULL:
        return NULL
    count_lookup(&cache.hits)
    if not frame.home.touched:          # Readers that run side by side all store the same value.
        frame.home.touched = True
    contents[0] = Slice(<const uint8_t*>(frame + 1), frame.size)
    return &frame.block


cdef bint admits(CacheData* cache, size_t size) noexcept nogil:
    """Decide whether a frame of this size, which was not in the cache, should be added. This also counts the miss.

    A thread that reads without the engine lock (`is_reading()`) cannot add a frame, and repeats its get with the lock. The miss is
    then counted only the second time."""
    cdef uint64_t refusals = nokv_load_relaxed(&cache.refusals_left)
    cdef bint admitted = size <= FRAME_BYTES_MAX and charge_for(size) <= cache.capacity // FRAME_DIVISOR
    # Only a full cache refuses frames that it could hold.
    if admitted and refusals and cache.used + charge_for(size) > cache.capacity:
        nokv_store_relaxed(&cache.refusals_left, refusals - 1)      # A lost update only shifts the next admission.
        admitted = False
    if not (admitted and is_reading()):
        count_lookup(&cache.misses)
    return admitted


cdef uint8_t* add_decoded(CacheData* cache, DecodedFrames* frames, uint64_t offset, size_t size) noexcept nogil:
    if find_frame(frames, offset) != NULL:
        return NULL
    cache_reserve(cache, charge_for(size))
    cdef Frame* frame = NULL
    if frames.count < frames.bucket_count or rehash(frames, 2 * frames.count + 1):
        frame = new_frame(<Cache*>cache, size)
    if frame == NULL:
        cache.used -= charge_for(size)
        return NULL
    frame.block.size = charge_for(size)
    frame.block.count = 0               # see `is_frame`
    frame.owner = frames
    frame.offset = offset
    frame.size = size
    store_shared(frame.block.prefix, NULL)
    insert_block(cache, &frame.home, &frame.block)
    enter_bucket(frame)
    frames.count += 1
    # Draw the number of refusals until the next admission. With a fixed one, a loop of gets could be refused the same frames forever.
    cache.refusals_left = spread(cache.misses + offset, 2 * ADMIT_EVERY - 1)
    return <uint8_t*>(frame + 1)


cdef void forget_decoded(CacheData* cache, DecodedFrames* frames) noexcept nogil:
    cdef Frame** buckets = <Frame**>frames.buckets
    cdef Frame* frame
    cdef uint32_t i
    for i in range(frames.bucket_count):
        while buckets[i] != NULL:
            frame = buckets[i]
            buckets[i] = frame.next
            remove_block(cache, &frame.block)
            release_frame(<Cache*>cache, frame)
    free(buckets)


cdef inline int size_class(size_t* size) noexcept nogil:
    """Round the size of a small frame's contents up, and return its class. Return NO_SIZE_CLASS for a large one.

    Sizes up to 512 bytes are rounded to multiples of 32. Above that, each doubling has eight classes, so at most an eighth is
    wasted."""
    cdef int doublings = 0
    cdef size_t step = 1 << SMALLEST_STEP_BITS
    if size[0] > SMALL_FRAME_BYTES:
        return NO_SIZE_CLASS
    while size[0] > 2 * CLASSES_PER_DOUBLING * step:
        doublings += 1
        step *= 2
    size[0] = (size[0] + step - 1) & ~(step - 1)
    return CLASSES_PER_DOUBLING * doublings + <int>(size[0] >> (SMALLEST_STEP_BITS + doublings))        # the shift divides by `step`


cdef inline bint is_mapped(Cache* cache, size_t size) noexcept nogil:
    """Return True if a frame of this size is a mapping of its own. At most MAPPINGS_MAX such frames fit into the cache."""
    return size > SMALL_FRAME_BYTES and size > cache.data.capacity // MAPPINGS_MAX


cdef Frame* new_frame(Cache* cache, size_t size) noexcept nogil:
    """Return memory for a frame with contents of this size, or NULL."""
    cdef void* mapping
    cdef int class_number = size_class(&size)
    if is_mapped(cache, size):
        mapping = mmap(NULL, sizeof(Frame) + size, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANON, -1, 0)
        return NULL if mapping == MAP_FAILED else <Frame*>mapping
    if class_number == NO_SIZE_CLASS or cache.spares[class_number] == NULL:
        return <Frame*>malloc(sizeof(Frame) + size)
    return take_spare(cache, class_number)


cdef void release_frame(Cache* cache, Frame* frame) noexcept nogil:
    """Free a frame that has left the cache and that no get holds, or keep it as a spare."""
    cdef size_t size = frame.size
    cdef int class_number = size_class(&size)
    cdef PyObject* value = load_shared(frame.block.prefix)
    if value != NULL:
        if nokv_is_unused(value):
            return_pages(PyBytes_AS_STRING(value), <size_t>PyBytes_GET_SIZE(value))
        Py_DECREF(value)
        frame.block.size = charge_for(frame.size)
    if is_mapped(cache, size):
        munmap(frame, sizeof(Frame) + size)
    elif class_number == NO_SIZE_CLASS:
        free_frame(frame)
    else:
        frame.next = cache.spares[class_number]
        cache.spares[class_number] = frame
        cache.spare_bytes += frame.block.size
        trim_spares(cache, cache.data.capacity // SPARES_DIVISOR)


cdef Frame* take_spare(Cache* cache, int class_number) noexcept nogil:
    cdef Frame* frame = cache.spares[class_number]
    cache.spares[class_number] = frame.next
    cache.spare_bytes -= frame.block.size
    return frame


cdef void trim_spares(Cache* cache, size_t bytes_max) noexcept nogil:
    """Free spares of each class in turn, so that those of a size that is no longer needed go too."""
    while cache.spare_bytes > bytes_max:
        cache.trimmed_class = (cache.trimmed_class + 1) % <int>SIZE_CLASSES
        if cache.spares[cache.trimmed_class] != NULL:
            free_frame(take_spare(cache, cache.trimmed_class))


cdef void free_frame(Frame* frame) noexcept nogil:
    """Free a frame that came from malloc."""
    return_pages(frame + 1, frame.size)
    free(frame)


cdef void return_pages(void* data, size_t size) noexcept nogil:
    """Give the whole pages within these bytes back to the system before they are freed, which glibc would not do."""
    cdef size_t start = (<size_t>data + PAGE_BYTES - 1) & ~(PAGE_BYTES - 1)
    cdef size_t end = (<size_t>data + size) & ~(PAGE_BYTES - 1)
    if start < end:
        nokv_unmap_pages(<void*>start, end - start)


cdef inline size_t charge_for(size_t size) noexcept nogil:
    """Return the memory that a frame with contents of this size takes, including its share of the hash table."""
    size_class(&size)                   # this rounds `size` up
    return sizeof(Frame) + size + BUCKETS_PER_FRAME_MAX * sizeof(void*)


cdef inline Frame** bucket_of(const DecodedFrames* frames, uint64_t offset) noexcept nogil:
    return <Frame**>frames.buckets + spread(offset, frames.bucket_count)


cdef inline Frame* find_frame(const DecodedFrames* frames, uint64_t offset) noexcept nogil:
    if frames.count == 0:
        return NULL
    cdef Frame* frame = bucket_of(frames, offset)[0]
    while frame != NULL and frame.offset != offset:
        frame = frame.next
    return frame


cdef void enter_bucket(Frame* frame) noexcept nogil:
    cdef Frame** bucket = bucket_of(frame.owner, frame.offset)
    frame.next = bucket[0]
    bucket[0] = frame


cdef void leave_bucket(Frame* frame) noexcept nogil:
    """Remove a frame from its file's hash table, which shrinks if it has become sparse."""
    cdef DecodedFrames* frames = frame.owner
    cdef Frame** link = bucket_of(frames, frame.offset)
    while link[0] != frame:
        link = &link[0].next
    link[0] = frame.next
    frames.count -= 1
    if frames.count < frames.bucket_count // BUCKETS_PER_FRAME_MAX:
        rehash(frames, frames.bucket_count // 2)


cdef bint rehash(DecodedFrames* frames, uint32_t bucket_count) noexcept nogil:
    """Change the number of buckets. Return False, and keep the old ones, if there is no memory."""
    cdef Frame** old = <Frame**>frames.buckets
    cdef Frame* frame
    cdef uint32_t i, old_count = frames.bucket_count
    cdef void* buckets = calloc(bucket_count, sizeof(void*))
    if buckets == NULL:
        return False
    frames.buckets = buckets
    frames.bucket_count = bucket_count
    for i in range(old_count):
        while old[i] != NULL:
            frame = old[i]
            old[i] = frame.next
            enter_bucket(frame)
    free(old)
    return True


cdef class BlockCache:
    """Holds up to `capacity_bytes` of decoded data, and the dictionaries of open tables. A directory has one."""

    def __cinit__(self, size_t capacity_bytes=32 << 20):
        self.dictionaries = {}
        self.data = <CacheData*>calloc(1, sizeof(Cache))
        if self.data == NULL:
            raise MemoryError
        self.data.residency.hits_needed = FIRST_HITS
        self.data.capacity = capacity_bytes
        (<Cache*>self.data).rules.shared_bytes_min = SHARED_BYTES_MIN

    def __dealloc__(self):
        if self.data == NULL:
            return
        # All files are closed by now and have removed their blocks, so only those in limbo are left.
        empty_limbo(self.data)
        trim_spares(<Cache*>self.data, 0)
        release_block(self.data.scratch)
        free((<Cache*>self.data).rules.seen)
        free(self.data)

    def stats(self):
        """Return the size, the capacity, and the numbers of hits and misses."""
        return {
            "used_bytes": self.data.used,
            "capacity_bytes": self.data.capacity,
            "hits": self.data.hits,
            "misses": self.data.misses,
        }
