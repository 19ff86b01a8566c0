cdef int* gil_needed                        # above zero while a background task needs the GIL

cdef void gil_away() noexcept nogil         # call before long work without the GIL
cdef void gil_back() noexcept nogil         # call after that work, before acquiring the GIL
cdef void gil_give_way() noexcept           # yield the GIL briefly; call it with the GIL, where other threads may run
