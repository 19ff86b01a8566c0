"""Unsigned integers in base 128, the lowest seven bits first, for the formats that Python writes. Pure."""


def varint(value: int) -> bytes:
    """Encode `value` as protobuf does: the high bit of a byte says that another byte follows."""
    if value < 0 or value >> 64:
        raise ValueError(f"{value} does not fit 64 bits")
    out = bytearray()
    while value >= 128:
        out.append(value & 127 | 128)
        value >>= 7
    out.append(value)
    return bytes(out)
