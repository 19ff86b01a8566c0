/* Compression of single values with a dictionary of symbols (docs/internals/formats/sst.md, "Packed values").
 *
 * A symbol is a string of 4 to 15 bytes that is common in the values of a table. A packed value is a series of tokens:
 *
 *     0x00-0x3F, low          the symbol number first << 8 | low
 *     0x40-0xBF, bytes        first - 0x3F literal bytes
 *     0xC0-0xFE, distance     a copy of first - 0xC0 + 5 bytes of the output, `distance` (2 bytes) back
 *     0xFF, distance, length  the same with a length of 2 bytes
 *
 * A buffer "needs slack" if NOKV_SLACK bytes after its end must be accessible, because moves have a fixed size.
 *
 * Decoding a symbol is one 16-byte move, and the loads of consecutive symbols do not depend on each other. That makes
 * it several times faster than LZ4 or zstd with a dictionary. The idea of a static symbol table comes from FSST (Boncz,
 * Neumann and Leis, 2020). No function here needs the GIL. */
#ifndef NOKV_SYMBOLS_H
#define NOKV_SYMBOLS_H

#include <stddef.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>

enum {
    NOKV_SYMBOL_MIN = 4,
    NOKV_SYMBOL_MAX = 15,
    NOKV_SYMBOLS_MAX = 1 << 14,
    NOKV_SLACK = 16,                    /* bytes after the end of every buffer that may be read or overwritten */
    NOKV_LITERAL = 0x40,                /* the lowest first byte of each kind of token, and the limits of its length */
    NOKV_LITERAL_MAX = 128,
    NOKV_COPY = 0xC0,
    NOKV_COPY_MIN = 5,
    NOKV_LONG_COPY = 0xFF,
    NOKV_BUCKET_BITS = 15,              /* the packer finds symbols by a hash of this many bits */
    NOKV_MARK_BITS = 17,                /* after it has tested one of this many */
    NOKV_BUCKET_SYMBOLS_MAX = 24,       /* limits the encoder's work at one position */
    NOKV_RECENT_BITS = 12               /* the packer finds earlier bytes of the same value by a hash of this many bits */
};

typedef struct nokv_symbol {
    uint8_t bytes[NOKV_SYMBOL_MAX];     /* padded with zeros */
    uint8_t size;
} nokv_symbol;

typedef struct nokv_symbols {
    uint32_t count;
    uint8_t padding[12];                /* so that no symbol straddles a cache line */
    nokv_symbol items[];
} nokv_symbols;

/* The state of one thread that packs values. */
typedef struct nokv_packer {
    const nokv_symbols* symbols;        /* may be NULL */
    uint32_t base;                      /* entries of `recent` below this belong to earlier values */
    uint32_t recent[1 << NOKV_RECENT_BITS];         /* by the hash of four bytes: base + where they were last seen */
    uint16_t first[(1 << NOKV_BUCKET_BITS) + 1];    /* by the hash of four bytes: the first symbol to try */
    /* One bit for each finer hash of four bytes, set if a symbol begins so. Unlike `first`, this fits into the fastest cache. */
    uint64_t marks[(1 << NOKV_MARK_BITS) / 64];
} nokv_packer;

static inline uint64_t nokv_little64(const uint8_t* p) {
    uint64_t word;
    memcpy(&word, p, 8);
#if __BYTE_ORDER__ != __ORDER_LITTLE_ENDIAN__
    word = __builtin_bswap64(word);
#endif
    return word;
}

/* Knuth's multiplicative hash of the first four bytes. Only its high bits are well mixed. */
static inline uint32_t nokv_hash_of_four(const uint8_t* p) { return (uint32_t)nokv_little64(p) * 2654435761u; }
static inline uint32_t nokv_bucket(const uint8_t* p) { return nokv_hash_of_four(p) >> (32 - NOKV_BUCKET_BITS); }
static inline uint32_t nokv_mark(const uint8_t* p) { return nokv_hash_of_four(p) >> (32 - NOKV_MARK_BITS); }

/* Return the length of the common prefix of a and b, at most `most`. Up to 8 more bytes of both are read. */
static inline size_t nokv_common_prefix(const uint8_t* a, const uint8_t* b, size_t most) {
    size_t n = 0;
    for (; n < most; n += 8) {
        uint64_t difference = nokv_little64(a + n) ^ nokv_little64(b + n);
        if (difference) {
            n += (size_t)__builtin_ctzll(difference) / 8;
            break;
        }
    }
    return n < most ? n : most;
}

/* -- unpacking ------------------------------------------------------------------------------------------------------ */

/* Write `length` bytes that repeat the `period` bytes before `out`. The period is 1 to 15, and `out` needs slack. */
static inline void nokv_repeat(uint8_t* out, size_t period, size_t length) {
    static const uint8_t strides[16] = {0, 16, 16, 15, 16, 15, 12, 14, 16, 9, 10, 11, 12, 13, 14, 15};
    uint8_t pattern[16];                /* a stride is the largest number of whole periods in it */
    if (period == 1)
        memset(pattern, out[-1], 16);
    else
        for (size_t at = 0, from = 0; at < 16; at++) {
            pattern[at] = *(out - period + from);
            from = from + 1 == period ? 0 : from + 1;
        }
    for (size_t at = 0, stride = strides[period]; at < length; at += stride) memcpy(out + at, pattern, 16);
}

/* The state of unpacking one value: `in` is its next token, which produces the bytes from `out` on. */
typedef struct nokv_unpacker {
    const nokv_symbol* items;           /* never NULL */
    size_t count;
    const uint8_t *in, *end;
    uint8_t *target, *out, *limit;
} nokv_unpacker;

static inline nokv_unpacker nokv_unpacker_start(const nokv_symbols* symbols, const uint8_t* in, size_t size,
                                                uint8_t* target, size_t raw_size) {
    static const nokv_symbol no_symbol;
    size_t count = symbols == NULL ? 0 : symbols->count;
    return (nokv_unpacker){count ? symbols->items : &no_symbol, count, in, in + size, target, target, target + raw_size};
}

static inline int nokv_has_tokens(const nokv_unpacker* u) { return u->in < u->end && u->out < u->limit; }
static inline int nokv_is_complete(const nokv_unpacker* u) { return u->in == u->end && u->out == u->limit; }

/* Unpack the next token, which must exist. Return 0 if it is malformed.
 *
 * Mispredicted branches take most of the time, so symbols and runs of up to 16 literals share one path. */
static inline __attribute__((always_inline)) int nokv_unpack_token(nokv_unpacker* u) {
    const uint8_t* in = u->in;
    uint8_t* out = u->out;
    size_t first = in[0], number = first << 8 | in[1], length, distance;
    if (__builtin_expect(first < NOKV_LITERAL + 16, 1)) {
        /* `is_symbol` is all ones for a symbol and zero for literals, and selects between the two without a branch. */
        size_t is_symbol = -(size_t)(first < NOKV_LITERAL);
        size_t code = first > NOKV_LITERAL ? first : NOKV_LITERAL;      /* a symbol is as long as one literal's token */
        /* Refuse count <= number < NOKV_SYMBOLS_MAX. A smaller number wraps around, and that of literals is larger. */
        if (__builtin_expect(number - u->count < NOKV_SYMBOLS_MAX - u->count, 0)) return 0;
        const nokv_symbol* symbol = &u->items[number & is_symbol];
        uintptr_t literals = (uintptr_t)(in + 1);
        /* Copy 16 bytes of the symbol or of the literals, and then advance by the true lengths. */
        memcpy(out, (const void*)(literals ^ ((literals ^ (uintptr_t)symbol) & is_symbol)), 16);
        length = code - (NOKV_LITERAL - 1) + ((size_t)(symbol->size - 1) & is_symbol);
        in += code - (NOKV_LITERAL - 2);
    } else if (first < NOKV_COPY) {                 /* more than 16 literals */
        length = first - NOKV_LITERAL + 1;
        in++;
        if (length > (size_t)(u->end - in) || length > (size_t)(u->limit - out)) return 0;
        for (size_t at = 0; at < length; at += 16) memcpy(out + at, in + at, 16);
        in += length;
    } else {                                        /* a copy of earlier output */
        distance = in[1] | (size_t)in[2] << 8;
        length = first == NOKV_LONG_COPY ? in[3] | (size_t)in[4] << 8 : first - NOKV_COPY + NOKV_COPY_MIN;
        in += first == NOKV_LONG_COPY ? 5 : 3;
        if (distance == 0 || distance > (size_t)(out - u->target) || length > (size_t)(u->limit - out)) return 0;
        if (distance < 16) {                        /* a move of 16 bytes would overlap its own source */
            nokv_repeat(out, distance, length);
        } else {
            /* Most copies are short, so the first 32 bytes are moved whatever the length, as far as the slack allows. */
            memcpy(out, out - distance, 16);
            if (u->limit - out >= 16) memcpy(out + 16, out + 16 - distance, 16);
            for (size_t at = 32; at < length; at += 16) memcpy(out + at, out + at - distance, 16);
        }
    }
    u->in = in;
    u->out = out + length;
    return 1;
}

/* Return 1 if the tokens produce exactly `raw_size` bytes, otherwise 0. Any input is safe. Both buffers need slack. */
static inline int nokv_unpack(const nokv_symbols* symbols, const uint8_t* in, size_t size, uint8_t* target,
                              size_t raw_size) {
    nokv_unpacker u = nokv_unpacker_start(symbols, in, size, target, raw_size);
    while (nokv_has_tokens(&u))
        if (!nokv_unpack_token(&u)) return 0;
    return nokv_is_complete(&u);
}

/* -- packing -------------------------------------------------------------------------------------------------------- */

/* Prepare a packer for these symbols, which may be NULL. Those of bucket b are then first[b] to first[b + 1] - 1.
 *
 * Training orders the symbols by bucket, and the longest first. With another order the packer finds fewer of them. */
static void nokv_packer_start(nokv_packer* packer, const nokv_symbols* symbols) {
    packer->symbols = symbols != NULL && symbols->count ? symbols : NULL;
    packer->base = 1;
    memset(packer->recent, 0, sizeof packer->recent);
    if (packer->symbols == NULL) return;
    memset(packer->first, 0, sizeof packer->first);
    memset(packer->marks, 0, sizeof packer->marks);
    for (uint32_t i = 0; i < symbols->count; i++) {
        uint32_t mark = nokv_mark(symbols->items[i].bytes);
        packer->marks[mark / 64] |= (uint64_t)1 << mark % 64;
        packer->first[nokv_bucket(symbols->items[i].bytes) + 1]++;
    }
    for (uint32_t i = 0; i < 1 << NOKV_BUCKET_BITS; i++) packer->first[i + 1] += packer->first[i];
}

/* Return the length of the longest symbol that the `left` bytes at `at` begin with, or 0. */
static inline size_t nokv_find_symbol(const nokv_packer* packer, const uint8_t* at, size_t left, uint32_t* number) {
    static const uint64_t masks[16][2] = {      /* by a symbol's size: the bits of its two words that belong to it */
#define NOKV_ONES(n) (((uint64_t)1 << 8 * (n)) - 1)
        {0, 0}, {NOKV_ONES(1), 0}, {NOKV_ONES(2), 0}, {NOKV_ONES(3), 0},
        {NOKV_ONES(4), 0}, {NOKV_ONES(5), 0}, {NOKV_ONES(6), 0}, {NOKV_ONES(7), 0},
        {UINT64_MAX, 0}, {UINT64_MAX, NOKV_ONES(1)}, {UINT64_MAX, NOKV_ONES(2)}, {UINT64_MAX, NOKV_ONES(3)},
        {UINT64_MAX, NOKV_ONES(4)}, {UINT64_MAX, NOKV_ONES(5)}, {UINT64_MAX, NOKV_ONES(6)}, {UINT64_MAX, NOKV_ONES(7)}
#undef NOKV_ONES
    };
    uint64_t low = nokv_little64(at), high = nokv_little64(at + 8);
    uint32_t bucket = nokv_bucket(at), mark = nokv_mark(at);
    if (!(packer->marks[mark / 64] >> mark % 64 & 1)) return 0;
    for (uint32_t i = packer->first[bucket], end = packer->first[bucket + 1]; i < end; i++) {
        const nokv_symbol* symbol = &packer->symbols->items[i];
        const uint64_t* mask = masks[symbol->size];
        const uint8_t* bytes = (const uint8_t*)symbol;
        uint64_t difference = ((nokv_little64(bytes) ^ low) & mask[0]) | ((nokv_little64(bytes + 8) ^ high) & mask[1]);
        if (difference == 0 && symbol->size <= left) {
            *number = i;
            return symbol->size;
        }
    }
    return 0;
}

/* These two write tokens, and return the position after them. They may overwrite the slack beyond it. */
static inline uint8_t* nokv_put_literals(uint8_t* out, const uint8_t* from, size_t count) {
    while (count) {
        size_t part = count < NOKV_LITERAL_MAX ? count : NOKV_LITERAL_MAX;
        *out++ = (uint8_t)(NOKV_LITERAL + part - 1);
        for (size_t at = 0; at < part; at += 16) memcpy(out + at, from + at, 16);
        out += part, from += part, count -= part;
    }
    return out;
}

static inline uint8_t* nokv_put_copy(uint8_t* out, size_t distance, size_t length) {
    int is_long = length >= NOKV_COPY_MIN + NOKV_LONG_COPY - NOKV_COPY;
    out[0] = (uint8_t)(is_long ? NOKV_LONG_COPY : NOKV_COPY + length - NOKV_COPY_MIN);
    out[1] = (uint8_t)distance;
    out[2] = (uint8_t)(distance >> 8);
    out[3] = (uint8_t)length;
    out[4] = (uint8_t)(length >> 8);
    return out + (is_long ? 5 : 3);
}

/* Return the size of the buffer that nokv_pack needs for `size` bytes, with its slack. */
static inline size_t nokv_pack_bound(size_t size) { return size + size / NOKV_LITERAL_MAX + 1 + NOKV_SLACK; }

/* Pack a value of less than 1 GiB, which needs slack, and return the size of the result.
 *
 * The parse is greedy. At each position it looks for the longest symbol, and for the last place in this value that
 * began with the same four bytes. The bytes from `done` to `at` have matched neither, and will become literals. */
static size_t nokv_pack(nokv_packer* packer, const uint8_t* source, size_t size, uint8_t* target) {
    size_t at = 0, done = 0;
    uint8_t* out = target;
    uint32_t base;
    /* Raising `base` forgets the earlier values without clearing `recent`. Clear it only before `base` can overflow. */
    if (packer->base > 1u << 31) nokv_packer_start(packer, packer->symbols);
    base = packer->base;
    packer->base += (uint32_t)size;
    while (at + NOKV_SYMBOL_MIN <= size) {
        uint32_t number = 0, *recent = &packer->recent[nokv_hash_of_four(source + at) >> (32 - NOKV_RECENT_BITS)];
        size_t length = packer->symbols == NULL ? 0 : nokv_find_symbol(packer, source + at, size - at, &number);
        size_t seen = (uint32_t)(*recent - base);           /* huge if it belongs to an earlier value */
        *recent = base + (uint32_t)at;
        if (seen < at && at - seen <= UINT16_MAX) {
            size_t most = size - at < UINT16_MAX ? size - at : UINT16_MAX;
            size_t copied = nokv_common_prefix(source + seen, source + at, most);
            /* A copy takes three bytes and a symbol two, so the copy must be more than half as long again. */
            if (copied >= NOKV_COPY_MIN && 2 * copied > 3 * length) {
                /* Positions are skipped in bytes that do not compress, so a run may be found at a longer distance. */
                if (source[at] == source[at - 1] && nokv_common_prefix(source + at - 1, source + at, copied) == copied)
                    seen = at - 1;
                /* Extend the copy backward over bytes that would otherwise be literals. */
                while (at > done && seen && copied < UINT16_MAX && source[at - 1] == source[seen - 1])
                    at--, seen--, copied++;
                out = nokv_put_copy(nokv_put_literals(out, source + done, at - done), at - seen, copied);
                at += copied;
                done = at;
                continue;
            }
        }
        if (length) {
            out = nokv_put_literals(out, source + done, at - done);
            *out++ = (uint8_t)(number >> 8);
            *out++ = (uint8_t)number;
            at += length;
            done = at;
        } else {
            at += 1 + (at - done) / 64;                     /* move faster through bytes that do not compress */
        }
    }
    return (size_t)(nokv_put_literals(out, source + done, size - done) - target);
}

/* -- training ------------------------------------------------------------------------------------------------------- */

/* Training first finds the frequent strings of the sample. Each round then parses the sample with the symbols so far, counts
 * how often each is used and which frequent strings would fill the gaps, and keeps those that cover the most bytes. */
enum {
    NOKV_FREQUENT = 5,                  /* occurrences in the sample that make a string a possible symbol */
    NOKV_TRAINING_ROUNDS = 3
};

typedef struct nokv_candidate {
    nokv_symbol symbol;
    uint32_t uses;
} nokv_candidate;

typedef struct nokv_candidates {
    nokv_candidate* items;
    uint32_t* slots;                    /* an open-addressing hash table of 1 + the index of an item */
    uint32_t count, count_max;
    int bits;                           /* there are 2 ** bits slots */
} nokv_candidates;

/* Hash a string of 4 to 15 bytes. The shifts drop the bytes that the two loads read beyond it. */
static inline uint64_t nokv_string_hash(const uint8_t* p, size_t size) {
    uint64_t low = nokv_little64(p), high = size > 8 ? nokv_little64(p + 8) << (128 - 8 * size) : 0;
    uint64_t hash = (size < 8 ? low << (64 - 8 * size) | size : low) * 0x9E3779B97F4A7C15u;
    return (hash ^ hash >> 32 ^ high ^ high >> 40) * 0xD6E8FEB86659FD93u;
}

/* List in `active` the positions whose strings have to be counted, and return their number. `counters` is scratch space for
 * 2 ** bits numbers.
 *
 * Once a string of the maximum length has occurred NOKV_FREQUENT times, it is frequent and so are its prefixes. Its further
 * positions would change no count, and would stay active longest, so they are left out. A counter has three bits here. Its other
 * bits are a tag from the hash of the first string that has used it, so that another string is hardly ever mistaken for that. */
static size_t nokv_list_positions(const uint8_t* sample, size_t size, uint8_t* longest, uint32_t* active, uint16_t* counters,
                                  int bits) {
    size_t count = 0;
    memset(counters, 0, sizeof *counters << bits);
    for (size_t at = 0; at < size; at++) {
        unsigned earlier = 0;           /* the occurrences so far, or a larger number if the counter is another string's */
        if (longest[at] == NOKV_SYMBOL_MAX) {
            uint64_t hash = nokv_string_hash(sample + at, NOKV_SYMBOL_MAX);
            uint16_t* counter = &counters[hash >> (64 - bits)];
            unsigned tag = (hash >> 24) & 0xFFF8, state = *counter | (tag & -(unsigned)(*counter == 0));
            earlier = state ^ tag;
            *counter = (uint16_t)(state + (earlier < NOKV_FREQUENT));
        } else if (longest[at] < NOKV_SYMBOL_MIN) {
            longest[at] = 0;
            continue;
        }
        active[count] = (uint32_t)at;
        count += earlier != NOKV_FREQUENT;
    }
    return count;
}

/* Set longest[i] to the length of the longest frequent string at position i, or 0. On entry it is the length that fits
 * into the value. A string can only be frequent if its prefix is, so each pass looks at fewer positions.
 *
 * Strings are counted only by their hash, so a rare one may pass for frequent. Return 0 if there is no memory. */
static int nokv_find_frequent(const uint8_t* sample, size_t size, uint8_t* longest) {
    int bits = 10;
    size_t count = 0;
    while ((size_t)1 << bits < 2 * size) bits++;
    uint8_t* counters = (uint8_t*)malloc((size_t)1 << bits);
    uint32_t* active = (uint32_t*)malloc(size * sizeof *active + 1);
    int ok = counters != NULL && active != NULL;
    if (ok) count = nokv_list_positions(sample, size, longest, active, (uint16_t*)counters, bits - 1);
    for (size_t length = NOKV_SYMBOL_MIN; count; length++) {
        size_t kept = 0;
        memset(counters, 0, (size_t)1 << bits);
        for (size_t i = 0; i < count; i++) {
            /* Count the strings of this length. A counter stops at NOKV_FREQUENT, so it cannot overflow. */
            uint8_t* counter = &counters[nokv_string_hash(sample + active[i], length) >> (64 - bits)];
            *counter += *counter < NOKV_FREQUENT;
        }
        for (size_t i = 0; i < count; i++) {
            /* If the string is rare, the previous length is final. A position stays active only if its string can still
             * grow. */
            uint32_t at = active[i];
            int frequent = counters[nokv_string_hash(sample + at, length) >> (64 - bits)] == NOKV_FREQUENT;
            longest[at] = frequent ? longest[at] : (uint8_t)(length == NOKV_SYMBOL_MIN ? 0 : length - 1);
            active[kept] = at;
            kept += longest[at] > length;
        }
        count = kept;
    }
    free(counters);
    free(active);
    return ok;
}

/* Count one use of a string, which becomes a candidate if it is new and there is room. */
static inline void nokv_count_use(nokv_candidates* all, const uint8_t* p, size_t size) {
    nokv_symbol symbol = {{0}, (uint8_t)size};
    size_t slot = nokv_string_hash(p, size) >> (64 - all->bits);
    memcpy(symbol.bytes, p, size);
    while (all->slots[slot] && memcmp(&all->items[all->slots[slot] - 1].symbol, &symbol, sizeof symbol) != 0)
        slot = (slot + 1) & (((size_t)1 << all->bits) - 1);
    if (all->slots[slot] == 0) {
        if (all->count == all->count_max) return;
        all->items[all->count] = (nokv_candidate){symbol, 0};
        all->slots[slot] = ++all->count;
    }
    all->items[all->slots[slot] - 1].uses++;
}

/* Count the frequent strings that would cover the bytes from `at` to `end`. */
static inline void nokv_count_gap(nokv_candidates* all, const uint8_t* sample, const uint8_t* longest, size_t at,
                                  size_t end) {
    while (at < end) {
        size_t length = longest[at] < end - at ? longest[at] : end - at;
        if (length >= NOKV_SYMBOL_MIN) nokv_count_use(all, sample + at, length);
        at += length >= NOKV_SYMBOL_MIN ? length : 1;
    }
}

/* Return how far a symbol of `length` bytes at `at` and the longest symbol after it reach together. */
static inline size_t nokv_reach(const nokv_packer* packer, const uint8_t* at, size_t left, size_t length) {
    uint32_t number;
    return length + nokv_find_symbol(packer, at + length, left - length, &number);
}

/* Return the length of the symbol that training counts at `at`, or 0.
 *
 * The packer takes the longest symbol. One that runs into the next word often leaves a rest that only literals or rare
 * symbols cover, which makes packing and unpacking slower. So the second longest is counted if it leads as far, and a
 * symbol that is never better drops out of the dictionary. */
static inline size_t nokv_best_symbol(const nokv_packer* packer, const uint8_t* at, size_t left) {
    uint32_t number;
    size_t length = nokv_find_symbol(packer, at, left, &number), shorter;
    if (length <= NOKV_SYMBOL_MIN || length == left) return length;
    shorter = nokv_find_symbol(packer, at, length - 1, &number);
    return shorter && nokv_reach(packer, at, left, shorter) >= nokv_reach(packer, at, left, length) ? shorter : length;
}

/* Parse the sample into symbols. Count those, and candidates for the gaps between them. */
static void nokv_count_uses(nokv_candidates* all, const nokv_packer* packer, const uint8_t* sample,
                            const uint8_t* longest, const uint32_t* ends, size_t values) {
    size_t at = 0;
    all->count = 0;
    memset(all->slots, 0, sizeof *all->slots << all->bits);
    for (size_t value = 0; value < values; value++) {
        size_t done = at, end = ends[value];
        while (packer->symbols != NULL && at < end) {
            size_t length = nokv_best_symbol(packer, sample + at, end - at);
            if (length) {
                nokv_count_gap(all, sample, longest, done, at);
                nokv_count_use(all, sample + at, length);
                done = at + length;
            }
            at += length ? length : 1;
        }
        nokv_count_gap(all, sample, longest, done, end);
        at = end;
    }
}

/* Order candidates by the bytes that they cover, most first. Ties go by their bytes, so the result does not depend on qsort. */
static int nokv_by_gain(const void* a, const void* b) {
    const nokv_candidate *x = (const nokv_candidate*)a, *y = (const nokv_candidate*)b;
    uint32_t gain_x = x->uses * x->symbol.size, gain_y = y->uses * y->symbol.size;
    return gain_x != gain_y ? (gain_x < gain_y) - (gain_x > gain_y)
                            : memcmp(&x->symbol, &y->symbol, sizeof x->symbol);
}

/* Order symbols as the packer needs them: by bucket, and within a bucket the longest first. */
static int nokv_by_bucket(const void* a, const void* b) {
    const nokv_symbol *x = (const nokv_symbol*)a, *y = (const nokv_symbol*)b;
    int order = (int)nokv_bucket(x->bytes) - (int)nokv_bucket(y->bytes);
    return order ? order : x->size != y->size ? y->size - x->size : memcmp(x, y, sizeof *x);
}

/* Replace `symbols` by the best candidates that have at least `uses_min` uses. `bucket_sizes` is scratch space. */
static void nokv_select(nokv_candidates* all, nokv_symbols* symbols, uint16_t* bucket_sizes, uint32_t uses_min) {
    uint32_t kept = 0;
    for (uint32_t i = 0; i < all->count; i++)
        if (all->items[i].uses >= uses_min) all->items[kept++] = all->items[i];
    qsort(all->items, kept, sizeof *all->items, nokv_by_gain);
    memset(bucket_sizes, 0, sizeof *bucket_sizes << NOKV_BUCKET_BITS);
    symbols->count = 0;
    for (uint32_t i = 0; i < kept && symbols->count < NOKV_SYMBOLS_MAX; i++) {
        uint16_t* taken = &bucket_sizes[nokv_bucket(all->items[i].symbol.bytes)];
        if (*taken == NOKV_BUCKET_SYMBOLS_MAX) continue;
        ++*taken;
        symbols->items[symbols->count++] = all->items[i].symbol;
    }
    qsort(symbols->items, symbols->count, sizeof *symbols->items, nokv_by_bucket);
}

/* Return symbols for values like those of the sample, or NULL if there is no memory. The caller frees the result.
 * The sample has at most 16 MiB and needs slack. ends[i] is where its i-th value ends. */
static nokv_symbols* nokv_train(const uint8_t* sample, const uint32_t* ends, size_t values) {
    size_t size = values ? ends[values - 1] : 0;
    /* 1. Allocate. The hash table has at least 2 ** 4 slots, and is never more than four fifths full. */
    nokv_candidates all = {NULL, NULL, 0, (uint32_t)(size / NOKV_SYMBOL_MIN + 1), 4};
    while ((size_t)1 << all.bits < all.count_max + all.count_max / 4 + 1) all.bits++;
    all.items = (nokv_candidate*)malloc(all.count_max * sizeof *all.items);
    all.slots = (uint32_t*)malloc(sizeof *all.slots << all.bits);
    uint8_t* longest = (uint8_t*)malloc(size + 1);
    nokv_packer* packer = (nokv_packer*)malloc(sizeof *packer);
    nokv_symbols* symbols = (nokv_symbols*)malloc(sizeof *symbols + NOKV_SYMBOLS_MAX * sizeof(nokv_symbol));
    int ok = all.items != NULL && all.slots != NULL && longest != NULL && packer != NULL && symbols != NULL;

    /* 2. Limit the string at each position to the end of its value. */
    for (size_t value = 0, at = 0; ok && value < values; value++)
        for (; at < ends[value]; at++)
            longest[at] = (uint8_t)(ends[value] - at < NOKV_SYMBOL_MAX ? ends[value] - at : NOKV_SYMBOL_MAX);

    /* 3. Find the frequent strings and run the rounds. A candidate needs three uses in the first round, and two
     * later. The packer's `first` serves as scratch space, because each round rebuilds it. */
    if (ok && nokv_find_frequent(sample, size, longest)) {
        symbols->count = 0;
        for (int round = 0; round < NOKV_TRAINING_ROUNDS; round++) {
            nokv_packer_start(packer, symbols);
            nokv_count_uses(&all, packer, sample, longest, ends, values);
            nokv_select(&all, symbols, packer->first, round == 0 ? 3 : 2);
        }
    } else {
        free(symbols);
        symbols = NULL;
    }
    free(all.items);
    free(all.slots);
    free(longest);
    free(packer);
    return symbols;
}
#endif
