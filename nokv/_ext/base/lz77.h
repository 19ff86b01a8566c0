/* Compression of long values in table format 4 and in value files (docs/internals/formats/sst.md, "Long values").
 *
 *     block = 0 (1) | literals | ... | second token | first token
 *     token = literal count (5 bits) | match length (5 bits) | distance (14 bits, not 0)
 *          or distance (2) | match length (2) | literal count (10 bits) | 0 (14 bits)
 *
 * A token means: copy the next `count` literals to the output, and then repeat `length` bytes (the match) that begin
 * `distance` bytes back in the output. The first form is a short token and the second a long one. Sizes are in bytes unless
 * they say bits. A short token is a little-endian number: the count is `token & 31`, the length `token >> 5 & 31`, and the
 * distance `token >> 10`. Tokens are read backward, so the decoder meets a long token's zero distance first.
 *
 * It stores what LZ4 stores, in about the same room. But LZ4 finds its next token only after it has parsed the one before,
 * and its lengths cause branches that are hard to predict. Here nearly all tokens have the same size, and each is decoded
 * by the same four moves of 16 bytes, which is about 1.7 times as fast.
 *
 * A block that begins with another byte is one of LZ4, which is no longer written. No function here needs the GIL. */
#ifndef NOKV_LZ77_H
#define NOKV_LZ77_H

#include "lz4.h"
#ifdef __SSE2__
#include <emmintrin.h>
#endif

enum {
    NOKV_LZ77_TOKEN = 3,                /* the sizes of the two forms, in bytes */
    NOKV_LZ77_LONG_TOKEN = 7,
    NOKV_LZ77_RUN_MAX = 31,             /* the largest count and length of a short token, */
    NOKV_LZ77_NEAR_MAX = (1 << 14) - 1, /* and its largest distance */
    NOKV_LZ77_LONG_COUNT_MAX = 1023,    /* the largest count of a long token */
    NOKV_LZ77_SPLIT_MAX = 8 * NOKV_LZ77_RUN_MAX,    /* short tokens for more bytes are slower than a long token */
    NOKV_LZ77_SLOW_LENGTH_MIN = 32,     /* a shorter match is not worth a long token, or a distance below 16 */
    NOKV_LZ77_PROBE_BYTES = 8 << 10,    /* this much of the input decides how short a match may be */
    NOKV_LZ77_HASH_BITS = 14
};

/* Literals are written from the front of a buffer, and tokens from its back. */
typedef struct nokv_lz77_writer {
    uint8_t *literals, *tokens;
} nokv_lz77_writer;

/* Write a little-endian number of `bytes` bytes in front of the tokens so far. */
static inline void nokv_lz77_put_field(nokv_lz77_writer *w, size_t field, int bytes) {
    w->tokens -= bytes;
    for (int i = 0; i < bytes; i++) w->tokens[i] = (uint8_t)(field >> 8 * i);
}

static inline void nokv_lz77_put_short(nokv_lz77_writer *w, size_t count, size_t length, size_t distance) {
    nokv_lz77_put_field(w, count | length << 5 | distance << 10, NOKV_LZ77_TOKEN);
}

/* Write `count` literals and a match, which may be empty. `end` is the end of the input. Return 0 if there is no room. */
static inline int nokv_lz77_put(nokv_lz77_writer *w, const uint8_t *literals, const uint8_t *end, size_t count,
                                size_t length, size_t distance) {
    size_t room = (size_t)(w->tokens - w->literals);
    /* The fast path: a near match, and both buffers have room for moves of a fixed size. A longer run becomes several short
     * tokens. A distance of 0 wraps around, and takes the other path. */
    if (__builtin_expect(count + length <= NOKV_LZ77_SPLIT_MAX && distance - 1 < NOKV_LZ77_NEAR_MAX &&
                         room >= 2 * NOKV_LZ77_SPLIT_MAX && end - literals >= 2 * NOKV_LZ77_SPLIT_MAX, 1)) {
        for (; count > NOKV_LZ77_RUN_MAX; count -= NOKV_LZ77_RUN_MAX) {
            memcpy(w->literals, literals, 32);
            w->literals += NOKV_LZ77_RUN_MAX, literals += NOKV_LZ77_RUN_MAX;
            nokv_lz77_put_short(w, NOKV_LZ77_RUN_MAX, 0, NOKV_LZ77_RUN_MAX);    /* an empty match with a harmless distance */
        }
        memcpy(w->literals, literals, 32);
        w->literals += count;
        for (; length > NOKV_LZ77_RUN_MAX; length -= NOKV_LZ77_RUN_MAX, count = 0)
            nokv_lz77_put_short(w, count, NOKV_LZ77_RUN_MAX, distance);
        nokv_lz77_put_short(w, count, length, distance);
        return 1;
    }
    if (count > room) return 0;         /* at once, because an input that does not compress is all literals */
    /* The general path checks the room for each token, and splits whatever exceeds the fields of a long one. */
    while (count || length) {
        size_t part = count < NOKV_LZ77_LONG_COUNT_MAX ? count : NOKV_LZ77_LONG_COUNT_MAX;
        /* The match comes only after the last of the literals. */
        size_t copied = part < count ? 0 : length < UINT16_MAX ? length : UINT16_MAX;
        if (part + NOKV_LZ77_LONG_TOKEN > (size_t)(w->tokens - w->literals)) return 0;
        memcpy(w->literals, literals, part);
        w->literals += part, literals += part;
        if (part <= NOKV_LZ77_RUN_MAX && copied <= NOKV_LZ77_RUN_MAX && distance - 1 < NOKV_LZ77_NEAR_MAX) {
            nokv_lz77_put_short(w, part, copied, distance);
        } else {
            nokv_lz77_put_field(w, part, NOKV_LZ77_TOKEN);      /* its distance bits are 0, which marks a long token */
            nokv_lz77_put_field(w, distance | copied << 16, 4);
        }
        count -= part, length -= copied;
    }
    return 1;
}

/* Like nokv_lz4_alike. The length of a match is hard to predict, so most are measured without a branch that depends on it. */
static inline size_t nokv_lz77_alike(const uint8_t *at, const uint8_t *from, const uint8_t *end) {
#ifdef __SSE2__
    if (end - at >= 32) {
        const __m128i *a = (const __m128i *)at, *b = (const __m128i *)from;
        uint32_t low = (uint32_t)_mm_movemask_epi8(_mm_cmpeq_epi8(_mm_loadu_si128(a), _mm_loadu_si128(b)));
        uint32_t high = (uint32_t)_mm_movemask_epi8(_mm_cmpeq_epi8(_mm_loadu_si128(a + 1), _mm_loadu_si128(b + 1)));
        uint32_t differing = ~(low | high << 16);       /* one bit for each byte */
        return differing ? (size_t)__builtin_ctz(differing) : 32 + nokv_lz4_alike(at + 32, from + 32, end);
    }
#endif
    return nokv_lz4_alike(at, from, end);
}

/* Return how many bytes before `at` equal those before `from`, up to `most`. The input begins at `source`. */
static inline size_t nokv_lz77_alike_before(const uint8_t *at, const uint8_t *from, const uint8_t *source, size_t most) {
    size_t count = 0;
    if (from - source >= 8) {           /* up to seven bytes are counted without a branch */
        count = (size_t)__builtin_clzll((nokv_lz4_load(at - 8) ^ nokv_lz4_load(from - 8)) | 1) / 8;
        count = count < most ? count : most;
        if (count < 7) return count;
    }
    while (count < most && from - count > source && *(at - count - 1) == *(from - count - 1)) count++;
    return count;
}

/* Compress `source` into `target` and return the size. Return 0 if the input is empty or the result exceeds `room`.
 *
 * Decoding takes time for each token, so a match has at least 7 bytes, or 6 in data that has few longer ones. */
static size_t nokv_lz77_compress(const uint8_t *source, size_t size, uint8_t *target, size_t room) {
    uint16_t table[1 << NOKV_LZ77_HASH_BITS];       /* by hash: the low 16 bits of the position where it was last seen */
    /* `at` is the position being tried. The bytes from `done` to `at` have found no match, and will become literals. */
    const uint8_t *at = source + 1, *done = source, *end = source + size;
    /* No match is sought in the last 16 bytes, so every load of 8 bytes stays within the input. */
    const uint8_t *last_start = size > 16 ? end - 16 : source;
    nokv_lz77_writer w = {target, target + room};
    size_t misses = 0, probe = NOKV_LZ77_PROBE_BYTES, tokens;
    /* `ignored` sets the minimum match length, (64 - ignored) / 8 bytes. Hashes and comparisons load 8 bytes and shift out
     * this many bits, which are the last bytes. So 8 means matches of at least 7 bytes, and 16 of at least 6. */
    int ignored = 8;
    if (size == 0 || room == 0) return 0;
    *w.literals++ = 0;                              /* tells this format from LZ4 */
    memset(table, 0, sizeof table);
    while (at < last_start) {
        /* 1. The candidate `from` is the last position that had the same hash. Distances are taken modulo 65536, so
         * an old or empty entry may give a wrong candidate, but never one outside the input. */
        uint16_t *seen = &table[nokv_lz4_hash(at, ignored, NOKV_LZ77_HASH_BITS)];
        size_t distance = (uint16_t)(at - source - *seen), length = 0;
        const uint8_t *from = at - distance;
        *seen = (uint16_t)(at - source);

        /* 2. Reject the candidate for any of three reasons, which are tested in this order:
         *   - Its distance is 0, so it is this position itself.
         *   - It differs within the minimum match length.
         *   - The match is short, and its distance is outside the range of the decoder's fast loop, 16 to NOKV_LZ77_NEAR_MAX.
         *     One unsigned comparison tests both ends, because `distance - 16` wraps around to a huge number below 16.
         * The third test also sets `length`, so an accepted candidate has always been measured. */
        if (distance == 0 || (nokv_lz4_load(from) ^ nokv_lz4_load(at)) << ignored ||
            ((length = nokv_lz77_alike(at, from, end)) < NOKV_LZ77_SLOW_LENGTH_MIN && distance - 16 > NOKV_LZ77_NEAR_MAX - 16)) {
            size_t step = 1 + (misses++ >> 6);      /* one byte longer per 64 misses in a row, in data that does not compress */
            if (step > (size_t)(last_start - at)) break;
            at += step;
            continue;
        }
        misses = 0;

        /* 3. Extend the match backward over bytes that would otherwise be literals, and write it. */
        size_t before = nokv_lz77_alike_before(at, from, source, (size_t)(at - done));
        at -= before, length += before;
        if (!nokv_lz77_put(&w, done, end, (size_t)(at - done), length, distance)) return 0;
        done = at + length;

        /* 4. The loop jumps over the match, so later searches would know none of the positions inside it. Hashing
         * them all is slow, and three serve as a sample: one near its start finds another repeat of this text, and
         * two near its end find repeats that run on into the following bytes. */
        if (done <= last_start) {
            table[nokv_lz4_hash(at + 1, ignored, NOKV_LZ77_HASH_BITS)] = (uint16_t)(at + 1 - source);
            table[nokv_lz4_hash(done - 4, ignored, NOKV_LZ77_HASH_BITS)] = (uint16_t)(done - 4 - source);
            table[nokv_lz4_hash(done - 2, ignored, NOKV_LZ77_HASH_BITS)] = (uint16_t)(done - 2 - source);
        }
        at = done;

        /* 5. Decide once (`probe` is SIZE_MAX afterwards).
         * If the output so far exceeds five eighths of the input, accept matches of 6 bytes from now on. */
        if ((size_t)(at - source) >= probe) {
            if (room - (size_t)(w.tokens - w.literals) > (size_t)(at - source) / 8 * 5) ignored = 16;
            probe = SIZE_MAX;
        }
    }

    /* The rest of the input becomes literals with an empty match. */
    if (!nokv_lz77_put(&w, done, end, (size_t)(end - done), 0, 0)) return 0;
    tokens = (size_t)(target + room - w.tokens);    /* close the gap between the literals and the tokens */
    memmove(w.literals, w.tokens, tokens);
    return (size_t)(w.literals - target) + tokens;
}

/* Return 1 if the block decompresses to exactly `raw_size` bytes. Otherwise return 0; a part of `target` may have been
 * written then. Any input is safe, and neither buffer needs slack. */
static int nokv_lz77_decompress(const uint8_t *source, size_t size, uint8_t *target, size_t raw_size) {
    const uint8_t *literals = source, *tokens = source + size;
    uint8_t *out = target, *limit = target + raw_size;
    if (size == 0 || *literals++) return nokv_lz4_decompress(source, size, target, raw_size);

    /* `literals` moves forward and `tokens` backward. The block ends where they meet. */
    while (literals < tokens) {
        size_t count, length, distance, token;

        /* 1. Count the short tokens that need no bounds checks. Allowing 64 bytes of each buffer for a token is enough:
         *   - Output: it advances by at most 31 literals and then stores 32 bytes of the match, so it touches at most 63
         *     bytes and keeps at most 62.
         *   - Input: it loads 32 bytes from `literals` and the 8 before `tokens`, and consumes at most 31 + 3.
         * So each of these tokens starts with at least 64 bytes left in both. `last` is the value of `tokens` after them. */
        size_t safe = (size_t)(tokens - literals) / 64, by_output = (size_t)(limit - out) / 64;
        const uint8_t *last = tokens - NOKV_LZ77_TOKEN * (safe < by_output ? safe : by_output);

        /* 2. The fast loop always copies 32 bytes of literals and 32 of the match, and then advances by the true
         * sizes. Later output overwrites the excess. */
        while (tokens != last) {
            /* Load the 8 bytes before `tokens`. The shift drops the first 5 (40 bits), which leaves the token's 3. */
            token = (size_t)(nokv_lz4_load(tokens - 8) >> 40);
            count = token & 31, distance = token >> 10;     /* bits 0 to 4, and bits 10 to 23 */
            /* Leave if a move of 16 bytes would overlap its source, which includes the 0 of a long token, or if the
             * match may begin before the output. */
            if (__builtin_expect(distance < 16 || distance > (size_t)(out - target), 0)) break;
            memcpy(out, literals, 32);
            literals += count, out += count;
            memcpy(out, out - distance, 16);
            memcpy(out + 16, out + 16 - distance, 16);
            out += token >> 5 & 31;                         /* the match length, bits 5 to 9 */
            tokens -= NOKV_LZ77_TOKEN;
        }

        /* 3. Decode one token with all checks: a long token, a close match, or one near the end of either buffer. */
        if (tokens - literals < NOKV_LZ77_TOKEN) return 0;
        tokens -= NOKV_LZ77_TOKEN;
        token = tokens[0] | (size_t)tokens[1] << 8 | (size_t)tokens[2] << 16;
        count = token & 31, length = token >> 5 & 31, distance = token >> 10;
        if (distance == 0) {            /* a long token, which has four more bytes */
            if (tokens - literals < 4) return 0;
            tokens -= 4;
            count = token, distance = tokens[0] | (size_t)tokens[1] << 8, length = tokens[2] | (size_t)tokens[3] << 8;
        }
        if (count > (size_t)(tokens - literals) || count + length > (size_t)(limit - out)) return 0;
        /* A copy of a fixed size is faster, where both buffers have room for it. */
        if (count <= 32 && source + size - literals >= 32 && limit - out >= 32) memcpy(out, literals, 32);
        else memcpy(out, literals, count);
        literals += count, out += count;
        /* A match must begin within the output so far. The distance of an empty one is ignored. */
        if (length && (distance == 0 || distance > (size_t)(out - target))) return 0;
        if (length) out = nokv_lz4_copy_match(out, limit, distance, length);
    }
    return out == limit;
}
#endif
