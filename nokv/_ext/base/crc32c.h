/* CRC-32C (Castagnoli, polynomial 0x1EDC6F41, reflected 0x82F63B78). RFC 3720, appendix B.4, has test vectors.
 *
 * This is NoKV's own implementation. The method is chosen when the module is loaded, so no -march flags are needed:
 * SSE4.2 on x86-64, the CRC extension on AArch64, and otherwise eight tables ("slicing by 8", Kounavis and Berry 2005).
 * Only crc32c.pyx includes this file. The tables are built before any code of the module runs, so any
 * thread may call these functions.
 *
 * nokv_crc32c(0, a) is the checksum of a, and nokv_crc32c(nokv_crc32c(0, a), b) is that of a followed by b.
 * nokv_crc32c_copy also copies the bytes. It reads each of them once, so the checksum is that of the copy.
 *
 * The "register" is the running state of the computation, which is the complement of the checksum so far. */
#ifndef NOKV_CRC32C_H
#define NOKV_CRC32C_H

#include <stddef.h>
#include <stdint.h>
#include <string.h>
#include "platform.h"

/* tables[k][b] is the register after the byte b and then k zero bytes, starting from 0. */
static uint32_t nokv_crc32c_tables[8][256];

/* The sizes from which a buffer is folded at all, in registers of 256 bits, and in registers of 512. Each stays so on a CPU that
 * cannot do that. Tests may raise them. */
static size_t nokv_crc32c_folded_min = SIZE_MAX, nokv_crc32c_medium_min = SIZE_MAX, nokv_crc32c_wide_min = SIZE_MAX;

static uint64_t nokv_crc32c_load64(const uint8_t *p) { /* little-endian, any alignment */
    uint64_t v = 0;
    for (int i = 7; i >= 0; i--) v = (v << 8) | p[i];
    return v;
}

static uint32_t nokv_crc32c_portable(uint32_t crc, const uint8_t *p, size_t n) {
    const uint32_t (*t)[256] = (const uint32_t (*)[256])nokv_crc32c_tables;
    crc = ~crc;
    for (; n >= 8; p += 8, n -= 8) {
        uint64_t w = nokv_crc32c_load64(p) ^ crc;
        crc = t[7][w & 255] ^ t[6][(w >> 8) & 255] ^ t[5][(w >> 16) & 255] ^ t[4][(w >> 24) & 255]
            ^ t[3][(w >> 32) & 255] ^ t[2][(w >> 40) & 255] ^ t[1][(w >> 48) & 255] ^ t[0][w >> 56];
    }
    for (; n > 0; p++, n--) crc = t[0][(crc ^ *p) & 255] ^ (crc >> 8);
    return ~crc;
}

#if defined(__x86_64__) && defined(__GNUC__)
#include <immintrin.h>
#define NOKV_CRC32C_TARGET __attribute__((target("sse4.2,pclmul")))
NOKV_CRC32C_TARGET static inline uint64_t nokv_crc32c_8(uint64_t crc, const uint8_t *p) {
    uint64_t w;
    memcpy(&w, p, 8);
    return _mm_crc32_u64(crc, w);
}
NOKV_CRC32C_TARGET static inline uint64_t nokv_crc32c_1(uint64_t crc, uint8_t byte) { return _mm_crc32_u8((uint32_t)crc, byte); }
static int nokv_crc32c_cpu_has_it(void) { return __builtin_cpu_supports("sse4.2") != 0; }

/* Three interleaved streams for short buffers, such as a group of records. They are as long as possible, and are joined with
 * carry-less multiplications. nokv_crc32c_powers[k] is x^(64 k - 33), which advances a register over k words. */
#define NOKV_CRC32C_WORDS_MAX 32
static uint32_t nokv_crc32c_powers[2 * NOKV_CRC32C_WORDS_MAX + 1];
static size_t nokv_crc32c_joined_min = SIZE_MAX; /* stays so on a CPU that cannot multiply */

NOKV_CRC32C_TARGET static void nokv_crc32c_start_joining(void) {
    nokv_crc32c_powers[1] = 1;
    for (int k = 2; k <= 2 * NOKV_CRC32C_WORDS_MAX; k++)
        nokv_crc32c_powers[k] = (uint32_t)_mm_crc32_u64(nokv_crc32c_powers[k - 1], 0);
    if (__builtin_cpu_supports("pclmul")) nokv_crc32c_joined_min = 48;
}

NOKV_CRC32C_TARGET static inline __m128i nokv_crc32c_advance(uint64_t crc, size_t words) {
    return _mm_clmulepi64_si128(_mm_cvtsi64_si128((long long)crc), _mm_cvtsi32_si128((int)nokv_crc32c_powers[words]), 0);
}

/* `n` is from 24 to 24 * NOKV_CRC32C_WORDS_MAX. The bytes that do not fill the streams come first, and take no branch,
 * because their number is hard to predict. */
NOKV_CRC32C_TARGET static inline uint64_t nokv_crc32c_joined(uint64_t a, const uint8_t *p, size_t n) {
    size_t words = n / 24, stream_size = 8 * words, extra = n % 24, bits = 8 * (extra % 8);
    uint64_t b = 0, c = 0, word;
    /* 1. Take the first 0 to 7 bytes, by shifting them to the top of a word. The shift has two parts, because its
     * total is 64 bits if there are none. The part of the register that these bytes do not reach is only shifted
     * down. */
    memcpy(&word, p, 8);
    a = _mm_crc32_u64(0, (a ^ word) << 1 << (63 - bits)) ^ a >> bits; /* leading zeros leave a register of 0 as it is */
    p += extra % 8;
    /* 2. Take up to two whole words. Each mask is all ones if its word is needed, and otherwise leaves `a` as it is. */
    a ^= (a ^ nokv_crc32c_8(a, p)) & (0 - (uint64_t)(extra >= 8));
    a ^= (a ^ nokv_crc32c_8(a, p + 8)) & (0 - (uint64_t)(extra >= 16));
    p += extra / 8 * 8;
    for (const uint8_t *end = p + stream_size; p < end; p += 8) {
        /* 3. Run the three streams side by side. */
        a = nokv_crc32c_8(a, p);
        b = nokv_crc32c_8(b, p + stream_size);
        c = nokv_crc32c_8(c, p + 2 * stream_size);
    }
    /* 4. Advance `a` over two streams and `b` over one, and add all three. */
    word = (uint64_t)_mm_cvtsi128_si64(_mm_xor_si128(nokv_crc32c_advance(a, 2 * words), nokv_crc32c_advance(b, words)));
    return _mm_crc32_u64(0, word) ^ c;
}

/* Long buffers are folded with carry-less multiplications (Gopal et al., "Fast CRC computation for generic polynomials
 * using PCLMULQDQ instruction", 2009). Each step advances 128 bytes of state over the next 128 bytes, and adds those.
 * Unlike streams, this reads in order, so it keeps up with a plain copy from main memory, and can be that copy. */
enum { NOKV_CRC32C_FOLD = 128, NOKV_CRC32C_AHEAD = 3072 };
enum { NOKV_CRC32C_WIDE = 2048 }; /* A shorter buffer gains too little from AVX-512, which lowers the clock rate of some CPUs. */
enum { NOKV_CRC32C_NARROW = 4096 }; /* With one multiplication at a time, a shorter buffer is faster in streams. */

/* Ask for the bytes of a later step. The CPU's own prefetcher stops at the end of each page. */
__attribute__((always_inline)) static inline void nokv_crc32c_prefetch(const uint8_t *p, size_t at, size_t n) {
    if (at + NOKV_CRC32C_AHEAD < n) {
        __builtin_prefetch(p + at + NOKV_CRC32C_AHEAD);
        __builtin_prefetch(p + at + NOKV_CRC32C_AHEAD + 64);
    }
}

/* Do what nokv_crc32c_folded_medium does, with the state in two registers instead of four. Where memory delivers more than about
 * 20 GB/s, the number of multiplications limits that function, and this one needs half as many. */
__attribute__((target("avx512f,pclmul,vpclmulqdq")))
static uint64_t nokv_crc32c_folded_wide(uint64_t crc, uint8_t *out, const uint8_t *p, size_t n) {
    const uint32_t *power = nokv_crc32c_powers + NOKV_CRC32C_FOLD / 8;
    const __m512i factors = _mm512_broadcast_i32x4(_mm_set_epi64x(power[0], power[1]));
    __m512i state[2] = {{(long long)crc}}, sums[2];
    for (size_t at = 0; at < n; at += NOKV_CRC32C_FOLD) {
        nokv_crc32c_prefetch(p, at, n);
#pragma GCC unroll 2
        for (int i = 0; i < 2; i++) {
            const __m512i bytes = _mm512_loadu_si512(p + at + 64 * i);
            if (out != NULL) _mm512_storeu_si512(out + at + 64 * i, bytes);
            sums[i] = state[i] ^ bytes;
            state[i] = _mm512_clmulepi64_epi128(sums[i], factors, 0x00) ^ _mm512_clmulepi64_epi128(sums[i], factors, 0x11);
        }
    }
    const __m512i last[2] = {sums[0], sums[1]};
    return nokv_crc32c_joined(0, (const uint8_t *)last, NOKV_CRC32C_FOLD);
}

/* Do what nokv_crc32c_folded_medium does, with one multiplication at a time. That is no faster than the streams for bytes that are in
 * the CPU's cache, but it works while later bytes are on their way from main memory. */
__attribute__((target("avx,pclmul")))
static uint64_t nokv_crc32c_folded_narrow(uint64_t crc, uint8_t *out, const uint8_t *p, size_t n) {
    const uint32_t *power = nokv_crc32c_powers + NOKV_CRC32C_FOLD / 8;
    const __m128i factors = _mm_set_epi64x(power[0], power[1]);
    __m128i sums[8];
#pragma GCC unroll 8
    for (int i = 0; i < 8; i++) {
        sums[i] = _mm_loadu_si128((const __m128i *)(p + 16 * i));
        if (out != NULL) _mm_storeu_si128((__m128i *)(out + 16 * i), sums[i]);
    }
    sums[0] ^= _mm_cvtsi64_si128((long long)crc);
    for (size_t at = NOKV_CRC32C_FOLD; at < n; at += NOKV_CRC32C_FOLD) {
        nokv_crc32c_prefetch(p, at, n);
#pragma GCC unroll 8
        for (int i = 0; i < 8; i++) {
            const __m128i bytes = _mm_loadu_si128((const __m128i *)(p + at + 16 * i));
            if (out != NULL) _mm_storeu_si128((__m128i *)(out + at + 16 * i), bytes);
            sums[i] = _mm_clmulepi64_si128(sums[i], factors, 0x00) ^ _mm_clmulepi64_si128(sums[i], factors, 0x11) ^ bytes;
        }
    }
    const __m128i last[8] = {sums[0], sums[1], sums[2], sums[3], sums[4], sums[5], sums[6], sums[7]};
    return nokv_crc32c_joined(0, (const uint8_t *)last, NOKV_CRC32C_FOLD);
}

/* Return the register after `n` bytes, which are a positive multiple of NOKV_CRC32C_FOLD. Copy them unless `out` is NULL. */
__attribute__((target("avx2,pclmul,vpclmulqdq")))
static uint64_t nokv_crc32c_folded_medium(uint64_t crc, uint8_t *out, const uint8_t *p, size_t n) {
    const uint32_t *power = nokv_crc32c_powers + NOKV_CRC32C_FOLD / 8;
    const __m256i factors = _mm256_setr_epi64x(power[1], power[0], power[1], power[0]);
    __m256i state[4] = {{(long long)crc}}, sums[4];
    for (size_t at = 0; at < n; at += NOKV_CRC32C_FOLD) {
        nokv_crc32c_prefetch(p, at, n);
#pragma GCC unroll 4
        for (int i = 0; i < 4; i++) {
            const __m256i bytes = _mm256_loadu_si256((const __m256i *)(p + at + 32 * i));
            if (out != NULL) _mm256_storeu_si256((__m256i *)(out + at + 32 * i), bytes);
            sums[i] = state[i] ^ bytes;
            state[i] = _mm256_clmulepi64_epi128(sums[i], factors, 0x00) ^ _mm256_clmulepi64_epi128(sums[i], factors, 0x11);
        }
    }
    const __m256i last[4] = {sums[0], sums[1], sums[2], sums[3]}; /* a copy, so that `sums` can stay in registers */
    return nokv_crc32c_joined(0, (const uint8_t *)last, NOKV_CRC32C_FOLD);
}

static inline uint64_t nokv_crc32c_folded(uint64_t crc, uint8_t *out, const uint8_t *p, size_t n) {
    if (n >= nokv_crc32c_wide_min) return nokv_crc32c_folded_wide(crc, out, p, n);
    if (n >= nokv_crc32c_medium_min) return nokv_crc32c_folded_medium(crc, out, p, n);
    return nokv_crc32c_folded_narrow(crc, out, p, n);
}
#elif defined(__aarch64__) && defined(__GNUC__) && (defined(__ARM_FEATURE_CRC32) || NOKV_DARWIN || NOKV_LINUX)
#if NOKV_LINUX
#include <sys/auxv.h>
#endif
#if defined(__clang__)
#define NOKV_CRC32C_TARGET __attribute__((target("crc")))
#else
#define NOKV_CRC32C_TARGET __attribute__((target("+crc")))
#endif
NOKV_CRC32C_TARGET static inline uint64_t nokv_crc32c_8(uint64_t crc, const uint8_t *p) {
    uint32_t c = (uint32_t)crc;
    uint64_t w;
    memcpy(&w, p, 8);
    __asm__("crc32cx %w0, %w0, %x1" : "+r"(c) : "r"(w));
    return c;
}
NOKV_CRC32C_TARGET static inline uint64_t nokv_crc32c_1(uint64_t crc, uint8_t byte) {
    uint32_t c = (uint32_t)crc;
    __asm__("crc32cb %w0, %w0, %w1" : "+r"(c) : "r"((uint32_t)byte));
    return c;
}
static int nokv_crc32c_cpu_has_it(void) {
#if NOKV_LINUX
    return (getauxval(AT_HWCAP) & (1UL << 7)) != 0; /* HWCAP_CRC32 */
#else
    return 1; /* every 64-bit Apple CPU */
#endif
}
#endif

#if defined(NOKV_CRC32C_TARGET)
/* The CRC instruction takes three cycles, but one can start in every cycle, so three streams of a buffer are processed at
 * once. A stream starts with a register of zero. To join it to the stream before, that stream's register is advanced over as
 * many zero bytes. This operation is linear, so it takes four table lookups. */
/* Stream sizes in bytes. Three long streams cover most of a block. */
enum { NOKV_CRC32C_LONG = 1344, NOKV_CRC32C_SHORT = 256 };
static uint32_t nokv_crc32c_over_long[4][256], nokv_crc32c_over_short[4][256];

/* Return the register `crc` after as many zero bytes as the table `t` was built for. */
static inline uint32_t nokv_crc32c_over(const uint32_t (*t)[256], uint32_t crc) {
    return t[0][crc & 255] ^ t[1][(crc >> 8) & 255] ^ t[2][(crc >> 16) & 255] ^ t[3][crc >> 24];
}

/* Build that table for `stream_size` bytes. Only single bits are computed; every other entry is a sum of those. */
NOKV_CRC32C_TARGET static void nokv_crc32c_streams(uint32_t (*t)[256], size_t stream_size) {
    static const uint8_t zeros[8];
    for (int bit = 0; bit < 32; bit++) {
        uint64_t c = (uint64_t)1 << bit;
        uint32_t *row = t[bit / 8];
        for (size_t i = 0; i < stream_size; i += 8) c = nokv_crc32c_8(c, zeros);
        for (int n = 0; n < 1 << bit % 8; n++) row[n + (1 << bit % 8)] = row[n] ^ (uint32_t)c; /* row[0] is 0 */
    }
}

/* Return the register after three consecutive streams. `t` is the table for their size. */
NOKV_CRC32C_TARGET static inline uint64_t nokv_crc32c_three(uint64_t crc, const uint8_t *p, size_t stream_size, const uint32_t (*t)[256]) {
    uint64_t b = 0, c = 0;
    for (const uint8_t *end = p + stream_size; p < end; p += 8) {
        crc = nokv_crc32c_8(crc, p);
        b = nokv_crc32c_8(b, p + stream_size);
        c = nokv_crc32c_8(c, p + 2 * stream_size);
    }
    return nokv_crc32c_over(t, nokv_crc32c_over(t, (uint32_t)crc) ^ (uint32_t)b) ^ c;
}

/* Return the checksum, using the CPU's instructions. Each method takes what it can, and leaves the rest to the next:
 * folding, long streams, short streams, streams joined by multiplication, and finally single words and bytes. */
NOKV_CRC32C_TARGET static uint32_t nokv_crc32c_cpu(uint32_t crc, const uint8_t *p, size_t n) {
    uint64_t c = (uint32_t)~crc;
#if defined(NOKV_CRC32C_WORDS_MAX)
    if (n >= nokv_crc32c_folded_min) {
        const size_t folded = n - n % NOKV_CRC32C_FOLD;
        c = nokv_crc32c_folded(c, NULL, p, folded);
        p += folded, n -= folded;
    }
#endif
    for (; n >= 3 * NOKV_CRC32C_LONG; p += 3 * NOKV_CRC32C_LONG, n -= 3 * NOKV_CRC32C_LONG)
        c = nokv_crc32c_three(c, p, NOKV_CRC32C_LONG, (const uint32_t (*)[256])nokv_crc32c_over_long);
    for (; n >= 3 * NOKV_CRC32C_SHORT; p += 3 * NOKV_CRC32C_SHORT, n -= 3 * NOKV_CRC32C_SHORT)
        c = nokv_crc32c_three(c, p, NOKV_CRC32C_SHORT, (const uint32_t (*)[256])nokv_crc32c_over_short);
#if defined(NOKV_CRC32C_WORDS_MAX)
    _Static_assert(NOKV_CRC32C_SHORT <= 8 * NOKV_CRC32C_WORDS_MAX, "the powers cover what the loops above leave");
    if (n >= nokv_crc32c_joined_min) return ~(uint32_t)nokv_crc32c_joined(c, p, n);
#endif
    for (; n >= 8; p += 8, n -= 8) c = nokv_crc32c_8(c, p);
    for (; n > 0; p++, n--) c = nokv_crc32c_1(c, *p);
    return ~(uint32_t)c;
}
#endif

static uint32_t (*nokv_crc32c)(uint32_t, const uint8_t *, size_t) = nokv_crc32c_portable;

static uint32_t nokv_crc32c_copy(uint32_t crc, uint8_t *out, const uint8_t *p, size_t n) {
#if defined(NOKV_CRC32C_WORDS_MAX)
    if (n >= nokv_crc32c_folded_min) {
        const size_t folded = n - n % NOKV_CRC32C_FOLD;
        crc = ~(uint32_t)nokv_crc32c_folded((uint32_t)~crc, out, p, folded);
        out += folded, p += folded, n -= folded;
    }
#endif
    return nokv_crc32c(crc, memcpy(out, p, n), n);
}

/* Build the tables, and choose the fastest method that this CPU has. */
__attribute__((constructor)) static void nokv_crc32c_start(void) {
    for (uint32_t i = 0; i < 256; i++) {
        uint32_t crc = i;
        for (int bit = 0; bit < 8; bit++) crc = (crc >> 1) ^ (0x82F63B78u & (0u - (crc & 1)));
        nokv_crc32c_tables[0][i] = crc;
    }
    for (int k = 1; k < 8; k++)
        for (int i = 0; i < 256; i++) {
            uint32_t below = nokv_crc32c_tables[k - 1][i];
            nokv_crc32c_tables[k][i] = nokv_crc32c_tables[0][below & 255] ^ (below >> 8);
        }
#if defined(__x86_64__) && defined(__GNUC__)
    __builtin_cpu_init();
#endif
#if defined(NOKV_CRC32C_TARGET)
    if (nokv_crc32c_cpu_has_it()) {
        nokv_crc32c_streams(nokv_crc32c_over_long, NOKV_CRC32C_LONG);
        nokv_crc32c_streams(nokv_crc32c_over_short, NOKV_CRC32C_SHORT);
#if defined(NOKV_CRC32C_WORDS_MAX)
        nokv_crc32c_start_joining();
        /* A CPU from before AVX2 takes eight cycles for each multiplication. */
        if (__builtin_cpu_supports("avx2") && __builtin_cpu_supports("pclmul")) {
            nokv_crc32c_folded_min = NOKV_CRC32C_NARROW;
            if (__builtin_cpu_supports("vpclmulqdq")) {
                nokv_crc32c_folded_min = nokv_crc32c_medium_min = 3 * NOKV_CRC32C_SHORT;
                if (__builtin_cpu_supports("avx512f")) nokv_crc32c_wide_min = NOKV_CRC32C_WIDE;
            }
        }
#endif
        nokv_crc32c = nokv_crc32c_cpu;
    }
#endif
}

#endif
