"""Lets compiled code call a compiled decoder directly. A call through Python would cost a thirtieth of a get."""

cdef class Decoder:
    cdef object decoded(self, data)

cdef inline Decoder decoder_behind(decode):
    """Return the Decoder whose method `decode` this function is, or None."""
    owner = getattr(decode, "__self__", None)
    return owner if isinstance(owner, Decoder) and owner.decode == decode else None

cdef inline object decoded_by(Decoder decoder, decode, data):
    """Call `decode`, behind which is `decoder`."""
    return decode(data) if decoder is None else decoder.decoded(data)
