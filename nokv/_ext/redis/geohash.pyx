"""Decodes geohashes, and measures distances on the earth. A point is a longitude and a latitude, in degrees."""

from libc.math cimport M_PI, asin, cos, fabs, sin, sqrt
from libc.stdint cimport uint64_t
from libc.string cimport memcpy

from nokv._ext.redis.rows cimport after, load_number

cdef double CELLS = 1 << 26, LATITUDE = 85.05112878, RADIUS_M = 6372797.560856, RADIANS = M_PI / 180

LATITUDE_MAX, EARTH_RADIUS_M = LATITUDE, RADIUS_M


cdef inline double center(uint64_t bits, double limit) noexcept nogil:
    """Return the center of the cell whose number is in the even bits."""
    # Each step halves the number of gaps between these bits, until they form one number.
    bits &= 0x5555555555555555ULL
    bits = (bits | bits >> 1) & 0x3333333333333333ULL
    bits = (bits | bits >> 2) & 0x0F0F0F0F0F0F0F0FULL
    bits = (bits | bits >> 4) & 0x00FF00FF00FF00FFULL
    bits = (bits | bits >> 8) & 0x0000FFFF0000FFFFULL
    bits = (bits | bits >> 16) & 0xFFFFFFFFULL
    cdef double low = -limit + bits / CELLS * (2 * limit), high = -limit + (bits + 1) / CELLS * (2 * limit)
    return min((low + high) / 2, limit)


cpdef (double, double) decode(double score) noexcept:
    """Return the center of a geohash's cell."""
    # ZADD can store any score. One that does not fit into 64 bits counts as 0.
    cdef uint64_t bits = <uint64_t>score if 0 <= score < 18446744073709551616.0 else 0
    return center(bits >> 1, 180), center(bits, LATITUDE)


cpdef double distance((double, double) one, (double, double) other) noexcept:
    """Return the distance on the earth's surface in meters, by the haversine formula."""
    cdef double first = one[1] * RADIANS, second = other[1] * RADIANS
    cdef double across = sin((other[0] * RADIANS - one[0] * RADIANS) / 2)
    if across == 0:                     # As in Redis, points on one meridian get a simpler formula.
        return RADIUS_M * fabs(second - first)
    cdef double along = sin((second - first) / 2)
    return 2 * RADIUS_M * asin(min(sqrt(along * along + cos(first) * cos(second) * across * across), 1.0))


def within(list items not None, (double, double) middle, tuple size not None):
    """Return (distance, member, score) of the items of a sorted set that are in a circle or a box around `middle`.

    `size` is the radius, or the width and the height, in meters. The scores must not be negative."""
    cdef bint is_box = len(size) == 2
    cdef double score, far, width = size[0], height = size[len(size) - 1]
    cdef (double, double) point, level
    cdef uint64_t bits
    cdef bytes item
    cdef list found = []
    for item in items:
        # An item begins with the bits of its score, in which the sign bit is set for a positive one (`item_of`).
        bits = load_number(item, min(len(item), 8)) ^ <uint64_t>1 << 63
        memcpy(&score, &bits, 8)
        point = decode(score)
        # The box's two distances are measured from `level`: on the meridian of the middle, at the point's latitude.
        level = middle[0], point[1]
        if is_box and (distance(middle, level) > height / 2 or distance(point, level) > width / 2):
            continue
        far = distance(middle, point)
        if is_box or far <= width:
            found.append((far, after(item, 8), score))
    return found
