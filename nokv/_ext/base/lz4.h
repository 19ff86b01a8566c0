/* NoKV's own implementation of the LZ4 block format (github.com/lz4/lz4, doc/lz4_Block_format.md), for the blocks of
 * table format 2. No Python package offers liblz4 to C code, and this needs neither the GIL nor a library.
 *
 * A block is a series of sequences: token (literals << 4 | match length - 4) | more length bytes, 255 each until a
 * smaller one | literals | distance (2, little-endian, 1..65535) | more match length bytes. The last sequence ends
 * after its literals. The last 5 bytes are literals, and no match begins in the last 12. */
#ifndef NOKV_LZ4_H
#define NOKV_LZ4_H

#include <stddef.h>
#include <stdint.h>
#include <string.h>

enum {
    NOKV_LZ4_MATCH_MIN = 4,             /* a token states a match's length minus this */
    NOKV_LZ4_MORE = 15,                 /* in either half of a token: more length bytes follow */
    NOKV_LZ4_LAST_LITERALS = 5,
    NOKV_LZ4_LAST_MATCH = 12,           /* the last match begins at least this far from the end */
    NOKV_LZ4_HASH_BITS = 14,
    NOKV_LZ4_LONG_INPUT = 8 << 10,      /* from this size on, short matches are passed over, which speeds up decoding */
    NOKV_LZ4_STRIDE = 64                /* the decoder copies this many bytes of a match at once */
};

static inline uint64_t nokv_lz4_load(const uint8_t *p) {
    uint64_t word;
    memcpy(&word, p, 8);
#if __BYTE_ORDER__ != __ORDER_LITTLE_ENDIAN__
    word = __builtin_bswap64(word);
#endif
    return word;
}

/* Return a hash of `bits` bits of the eight bytes at `p`, without their last `ignored` bits. */
static inline size_t nokv_lz4_hash(const uint8_t *p, int ignored, int bits) {
    return (size_t)((nokv_lz4_load(p) << ignored) * 0x9E3779B97F4A7C15u >> (64 - bits));
}

/* Return how many bytes from `at`, up to `end`, equal the bytes from `from`. */
static inline size_t nokv_lz4_alike(const uint8_t *at, const uint8_t *from, const uint8_t *end) {
    const uint8_t *start = at;
    for (; end - at >= 8; at += 8, from += 8) {
        uint64_t difference = nokv_lz4_load(at) ^ nokv_lz4_load(from);
        if (difference) return (size_t)(at - start) + (size_t)__builtin_ctzll(difference) / 8;
    }
    while (at < end && *at == *from) at++, from++;
    return (size_t)(at - start);
}

/* Write the part of a length that did not fit into its token, and return the position after it. */
static inline uint8_t *nokv_lz4_put_length(uint8_t *out, size_t length) {
    while (length >= 255) {
        *out++ = 255;
        length -= 255;
    }
    *out++ = (uint8_t)length;
    return out;
}

/* Write one sequence and return its end, or NULL if it does not fit before `limit`. `match` is 0 for the last
 * sequence. */
static inline uint8_t *nokv_lz4_put_sequence(uint8_t *out, const uint8_t *limit, const uint8_t *literals, size_t count,
                                             size_t match, size_t distance) {
    /* At worst: the token, the literals with their length bytes, the distance, and the match's length bytes. */
    size_t most = 1 + count / 255 + 1 + count + 2 + match / 255 + 1;
    uint8_t *token = out;
    if (most > (size_t)(limit - out)) return NULL;
    out++;
    *token = (uint8_t)((count < NOKV_LZ4_MORE ? count : NOKV_LZ4_MORE) << 4);
    if (count >= NOKV_LZ4_MORE) out = nokv_lz4_put_length(out, count - NOKV_LZ4_MORE);
    memcpy(out, literals, count);
    out += count;
    if (match == 0) return out;
    *out++ = (uint8_t)distance;
    *out++ = (uint8_t)(distance >> 8);
    match -= NOKV_LZ4_MATCH_MIN;
    *token |= (uint8_t)(match < NOKV_LZ4_MORE ? match : NOKV_LZ4_MORE);
    if (match >= NOKV_LZ4_MORE) out = nokv_lz4_put_length(out, match - NOKV_LZ4_MORE);
    return out;
}

/* Compress `source` into `target` and return the size. Return 0 if the input is empty or the result exceeds `room`. */
static size_t nokv_lz4_compress(const uint8_t *source, size_t size, uint8_t *target, size_t room) {
    uint16_t table[1 << NOKV_LZ4_HASH_BITS];        /* by hash: the low 16 bits of the position where it was last seen */
    /* `at` is the position being tried. The bytes from `done` to `at` have found no match, and will become literals. */
    const uint8_t *at = source, *done = source, *end = source + size;
    uint8_t *out = target;
    const uint8_t *limit = target + room;
    /* Hashes and comparisons load 8 bytes and shift out `ignored` bits, so 24 means matches of at least 5 bytes, and
     * 8 of at least 7. A short input uses only 2 ** bits entries of the table, which leaves less to clear. */
    int ignored = size < NOKV_LZ4_LONG_INPUT ? 24 : 8, bits = 10;
    if (size == 0) return 0;
    while (bits < NOKV_LZ4_HASH_BITS && (size_t)1 << bits < size) bits++;
    memset(table, 0, sizeof *table << bits);
    if (size > NOKV_LZ4_LAST_MATCH) {
        const uint8_t *last_start = end - NOKV_LZ4_LAST_MATCH, *match_end = end - NOKV_LZ4_LAST_LITERALS;
        size_t misses = 0;
        at++;
        while (at <= last_start) {
            /* The candidate `from` is the last position that had the same hash. */
            uint16_t *seen = &table[nokv_lz4_hash(at, ignored, bits)];
            size_t distance = (uint16_t)(at - source - *seen), length;
            const uint8_t *from = at - distance;
            *seen = (uint16_t)(at - source);
            /* Reject it if it is this position itself, or differs within the minimum match length. */
            if (distance == 0 || (nokv_lz4_load(from) ^ nokv_lz4_load(at)) << ignored) {
                size_t step = 1 + (misses++ >> 6);      /* one byte longer per 64 misses in a row, in data that does not compress */
                if (step > (size_t)(last_start - at)) break;
                at += step;
                continue;
            }
            misses = 0;
            length = nokv_lz4_alike(at, from, match_end);
            /* Extend the match backward over bytes that would otherwise be literals. */
            while (at > done && from > source && at[-1] == from[-1]) at--, from--, length++;
            out = nokv_lz4_put_sequence(out, limit, done, (size_t)(at - done), length, distance);
            if (out == NULL) return 0;
            done = at + length;
            if (done <= last_start) {       /* entering a few positions of the match is enough for later ones to find it */
                table[nokv_lz4_hash(at + 1, ignored, bits)] = (uint16_t)(at + 1 - source);
                table[nokv_lz4_hash(done - 4, ignored, bits)] = (uint16_t)(done - 4 - source);
                table[nokv_lz4_hash(done - 2, ignored, bits)] = (uint16_t)(done - 2 - source);
            }
            at = done;
        }
    }
    out = nokv_lz4_put_sequence(out, limit, done, (size_t)(end - done), 0, 0);
    return out == NULL ? 0 : (size_t)(out - target);
}

/* Add the further bytes of a length to `length`. Return 0 if they are cut off or if the length exceeds `most`. */
static inline int nokv_lz4_more_length(const uint8_t **at, const uint8_t *end, size_t most, size_t *length) {
    unsigned more;
    do {
        if (*at >= end || *length > most) return 0;
        *length += more = *(*at)++;
    } while (more == 255);
    return 1;
}

/* Copy NOKV_LZ4_STRIDE bytes of a match whose distance is at least 16. */
static inline void nokv_lz4_stride(uint8_t *out, const uint8_t *from) {
    memcpy(out, from, 16);
    memcpy(out + 16, from + 16, 16);
    memcpy(out + 32, from + 32, 16);
    memcpy(out + 48, from + 48, 16);
}

/* Copy a match that ends at or before `limit`, and return its end. */
static inline uint8_t *nokv_lz4_copy_match(uint8_t *out, const uint8_t *limit, size_t distance, size_t length) {
    const uint8_t *from = out - distance;
    if (distance >= 16 && length + NOKV_LZ4_STRIDE <= (size_t)(limit - out)) {
        for (size_t done = 0; done < length; done += NOKV_LZ4_STRIDE) nokv_lz4_stride(out + done, from + done);
        return out + length;
    }
    for (size_t part; length; out += part, length -= part) {    /* each copy doubles what the next can take */
        part = (size_t)(out - from) < length ? (size_t)(out - from) : length;
        memcpy(out, from, part);
    }
    return out;
}

/* Return 1 if the block decompresses to exactly `raw_size` bytes. Otherwise return 0; a part of `target` may have been
 * written then. Most sequences are copied with moves of fixed size, so that their lengths cause no branch. */
static int nokv_lz4_decompress(const uint8_t *source, size_t size, uint8_t *target, size_t raw_size) {
    const uint8_t *at = source, *end = source + size;
    uint8_t *out = target, *limit = target + raw_size;
    while (at < end) {
        unsigned token = *at++;
        size_t count = token >> 4, length = token & 15, distance;
        if (__builtin_expect(count < NOKV_LZ4_MORE && end - at >= 18 && limit - out >= 16 + NOKV_LZ4_STRIDE, 1)) {
            /* The fast path has few literals and is far from both ends. `more` is the match's first further length
             * byte, or 0 if it has none. If the whole match fits into one stride, the sequence is finished here.
             *
             * It reads at most 14 literals, 2 bytes of distance and that length byte, which 18 bytes of input cover. It
             * writes at most 14 literals, as one move of 16, and then one stride. */
            size_t goes_on = length == NOKV_LZ4_MORE, more = at[count + 2] & -goes_on;
            memcpy(out, at, 16);
            at += count;
            out += count;
            distance = at[0] | (size_t)at[1] << 8;
            if (__builtin_expect(more <= NOKV_LZ4_STRIDE - NOKV_LZ4_MATCH_MIN - NOKV_LZ4_MORE &&
                                 distance >= 16 && distance <= (size_t)(out - target), 1)) {
                nokv_lz4_stride(out, out - distance);
                at += 2 + goes_on;
                out += NOKV_LZ4_MATCH_MIN + length + more;
                continue;
            }
        } else {
            /* Many literals, or near an end: check each length. A copy of 32 bytes is used where both buffers have
             * room. */
            if (count == NOKV_LZ4_MORE && !nokv_lz4_more_length(&at, end, raw_size, &count)) return 0;
            if (count > (size_t)(end - at) || count > (size_t)(limit - out)) return 0;
            if (count <= 32 && end - at >= 32 && limit - out >= 32) memcpy(out, at, 32);
            else memcpy(out, at, count);
            at += count;
            out += count;
            if (at == end) return out == limit;         /* the last sequence has no match */
            if (end - at < 2) return 0;
            distance = at[0] | (size_t)at[1] << 8;
        }
        /* Any other match is checked and copied exactly. */
        at += 2;
        if (distance == 0 || distance > (size_t)(out - target)) return 0;
        if (length == NOKV_LZ4_MORE && !nokv_lz4_more_length(&at, end, raw_size, &length)) return 0;
        length += NOKV_LZ4_MATCH_MIN;
        if (length > (size_t)(limit - out)) return 0;
        out = nokv_lz4_copy_match(out, limit, distance, length);
    }
    return 0;                           /* the block is empty, or ends with a match */
}
#endif
