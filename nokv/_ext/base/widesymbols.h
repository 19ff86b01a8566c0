/* Unpacks the tokens of symbols.h with AVX-512, which takes about two thirds of the time for values of 1 KB.
 *
 * nokv_unpack finds a token only after it has parsed the one before, and mispredicts a branch at most copies. Here a
 * batch of tokens goes through three loops, in which the kind of a token causes no branch:
 *
 *   1. nokv_find_tokens finds where the tokens begin, in a window of 64 bytes at a time.
 *   2. nokv_plan_moves finds the source and the place in the output of 16 tokens at a time, and checks them.
 *   3. nokv_make_moves moves 16 bytes for each token, in order. Later moves overwrite the excess.
 *
 * Separate loops let the processor overlap their rounds. One loop with all three steps was no faster than nokv_unpack.
 *
 * The instructions are chosen at run time, so no -march flags are needed. Only symbols.pyx includes this file. */
#ifndef NOKV_WIDESYMBOLS_H
#define NOKV_WIDESYMBOLS_H

#include "symbols.h"

#if defined(__x86_64__) && defined(__GNUC__)
#include <immintrin.h>
#define NOKV_WIDE __attribute__((target("avx512f,avx512bw,avx512vbmi,bmi2,popcnt")))

static int nokv_can_unpack_wide(void) {
    return __builtin_cpu_supports("avx512bw") && __builtin_cpu_supports("avx512vbmi") && __builtin_cpu_supports("bmi2");
}

enum {
    NOKV_WINDOW = 64,                   /* the bytes of a register */
    NOKV_WINDOW_STARTS = 62,            /* a token must begin before this offset, so that its first three bytes are inside */
    NOKV_WINDOW_TOKENS = 32,            /* more than a window can hold, because a token has at least two bytes */
    NOKV_LANES = 16,                    /* the numbers of 32 bits in a register */
    NOKV_BATCH = 256,                   /* a batch ends with the window that gives it this many tokens */
    NOKV_BATCH_ROOM = NOKV_BATCH + NOKV_WINDOW_TOKENS
};

/* Consecutive tokens, none of which is a long copy. Offsets count from the unpacker's `in` and `out`. */
typedef struct nokv_batch {
    uint16_t starts[NOKV_BATCH_ROOM];           /* the offset of each token in the input */
    uint16_t numbers[NOKV_BATCH_ROOM];          /* its first byte << 8 | its second byte */
    uint16_t distances[NOKV_BATCH_ROOM];        /* its second and third byte, read as the distance of a copy */
    const uint8_t* sources[NOKV_BATCH_ROOM];    /* where its bytes come from */
    int32_t places[NOKV_BATCH_ROOM];            /* their offset in the output; its complement if one move is not enough */
    size_t count;
    size_t in_size, out_size;                   /* of all tokens together */
} __attribute__((aligned(NOKV_WINDOW))) nokv_batch;

/* Return the bytes of `table` at the offsets in `offsets`, which count modulo 64. */
NOKV_WIDE static inline __m512i nokv_look_up(__m512i table, __m512i offsets) { return _mm512_permutexvar_epi8(offsets, table); }

/* Add the tokens that begin in the next window to the batch. The first one must exist, and must not be a long copy. */
NOKV_WIDE static inline void nokv_add_window(nokv_batch* batch, const uint8_t* in, size_t left) {
    const __m512i offsets = _mm512_set_epi64(0x3F3E3D3C3B3A3938, 0x3736353433323130, 0x2F2E2D2C2B2A2928, 0x2726252423222120,
                                             0x1F1E1D1C1B1A1918, 0x1716151413121110, 0x0F0E0D0C0B0A0908, 0x0706050403020100);
    __m512i window = _mm512_maskz_loadu_epi8(_bzhi_u64(UINT64_MAX, left < NOKV_WINDOW ? left : NOKV_WINDOW), in);

    /* 1. For every byte, find where the next token would begin if one began here. That is below 256. */
    __m512i sizes = _mm512_sub_epi8(_mm512_max_epu8(window, _mm512_set1_epi8(NOKV_LITERAL)), _mm512_set1_epi8(NOKV_LITERAL - 2));
    __mmask64 copies = _mm512_cmpge_epu8_mask(window, _mm512_set1_epi8((char)NOKV_COPY));
    __m512i next = _mm512_add_epi8(offsets, _mm512_mask_mov_epi8(sizes, copies, _mm512_set1_epi8(3)));

    /* 2. `jump` leads from a token to the next one, but from the window's last token to itself. */
    __mmask64 goes_on = _mm512_cmplt_epu8_mask(next, _mm512_set1_epi8(left < NOKV_WINDOW_STARTS ? left : NOKV_WINDOW_STARTS)) &
                        _mm512_cmpneq_epu8_mask(nokv_look_up(window, next), _mm512_set1_epi8((char)NOKV_LONG_COPY));
    __m512i jump = _mm512_mask_mov_epi8(offsets, goes_on, next);

    /* 3. Pointer jumping (Wyllie, 1979): each round doubles the number of tokens that `jump` passes. The k-th pair of bytes in
     * `starts` takes the jumps that the bits of k select, and so ends at the k-th token, or at the last one. */
    static const uint64_t pairs_with_bit[5] = {0xCCCCCCCCCCCCCCCC, 0xF0F0F0F0F0F0F0F0, 0xFF00FF00FF00FF00, 0xFFFF0000FFFF0000,
                                               0xFFFFFFFF00000000};
    __m512i starts = _mm512_setzero_si512();
#pragma GCC unroll 5
    for (int bit = 0; bit < 5; bit++) {
        starts = _mm512_mask_permutexvar_epi8(starts, pairs_with_bit[bit], starts, jump);
        jump = nokv_look_up(jump, jump);
    }

    /* 4. Store all pairs, and count only the true tokens. The first byte of `jump` now leads to the last of them. */
    size_t at = batch->count;
    __m512i last = _mm512_broadcastb_epi8(_mm512_castsi512_si128(jump));
    _mm512_storeu_si512(batch->starts + at, _mm512_add_epi16(_mm512_srli_epi16(starts, 8), _mm512_set1_epi16(batch->in_size)));
    _mm512_storeu_si512(batch->numbers + at, nokv_look_up(window, _mm512_add_epi8(starts, _mm512_set1_epi16(0x0001))));
    _mm512_storeu_si512(batch->distances + at, nokv_look_up(window, _mm512_add_epi8(starts, _mm512_set1_epi16(0x0201))));
    batch->count += 1 + (size_t)_mm_popcnt_u64(_mm512_cmpneq_epu8_mask(starts, last)) / 2;
    batch->in_size += (uint8_t)_mm_cvtsi128_si32(_mm512_castsi512_si128(nokv_look_up(next, jump)));
}

/* Begin a batch with the next tokens, up to a long copy. Return 0 if the last one runs past the input. */
NOKV_WIDE static inline int nokv_find_tokens(const nokv_unpacker* u, nokv_batch* batch) {
    size_t left = (size_t)(u->end - u->in);
    batch->count = batch->in_size = 0;
    while (batch->count < NOKV_BATCH && batch->in_size < left && u->in[batch->in_size] != NOKV_LONG_COPY)
        nokv_add_window(batch, u->in + batch->in_size, left - batch->in_size);
    return batch->in_size <= left;
}

/* Return the sum of each lane and all lanes before it. */
NOKV_WIDE static inline __m512i nokv_running_sums(__m512i lanes) {
    __m512i zero = _mm512_setzero_si512();
    lanes = _mm512_add_epi32(lanes, _mm512_alignr_epi32(lanes, zero, NOKV_LANES - 1));
    lanes = _mm512_add_epi32(lanes, _mm512_alignr_epi32(lanes, zero, NOKV_LANES - 2));
    lanes = _mm512_add_epi32(lanes, _mm512_alignr_epi32(lanes, zero, NOKV_LANES - 4));
    return _mm512_add_epi32(lanes, _mm512_alignr_epi32(lanes, zero, NOKV_LANES - 8));
}

NOKV_WIDE static inline __m512i nokv_load_lanes(const uint16_t* numbers) {
    return _mm512_cvtepu16_epi32(_mm256_loadu_si256((const __m256i*)numbers));
}

/* Store eight addresses, given as offsets into the dictionary for `symbols`, the output for `copies`, and else the input. */
NOKV_WIDE static inline void nokv_store_sources(const nokv_unpacker* u, const uint8_t** sources, __m256i offsets,
                                                __mmask8 symbols, __mmask8 copies) {
    __m512i bases = _mm512_set1_epi64((intptr_t)u->in);
    bases = _mm512_mask_set1_epi64(bases, symbols, (intptr_t)u->items);
    bases = _mm512_mask_set1_epi64(bases, copies, (intptr_t)u->out);
    _mm512_storeu_si512(sources, _mm512_add_epi64(bases, _mm512_cvtepi32_epi64(offsets)));
}

/* Find the sources and the places of the batch's tokens. Return 0 if one of them is malformed, or exceeds the output. */
NOKV_WIDE static inline int nokv_plan_moves(const nokv_unpacker* u, nokv_batch* batch) {
    const __m512i one = _mm512_set1_epi32(1), move_size = _mm512_set1_epi32(16);
    const __m512i output_start = _mm512_set1_epi32((int32_t)(u->target - u->out));
    __m512i total = _mm512_setzero_si512();     /* in every lane: the length of the tokens before this round */
    unsigned malformed = 0;
    for (size_t i = 0, count = batch->count; i < count; i += NOKV_LANES) {
        __mmask16 tokens = (__mmask16)_bzhi_u32(0xFFFF, count - i < NOKV_LANES ? count - i : NOKV_LANES);
        __m512i numbers = nokv_load_lanes(batch->numbers + i), distances = nokv_load_lanes(batch->distances + i);
        __m512i firsts = _mm512_srli_epi32(numbers, 8), symbol_offsets = _mm512_slli_epi32(numbers, 4);
        __mmask16 symbols = _mm512_mask_cmplt_epu32_mask(tokens, numbers, _mm512_set1_epi32((int32_t)u->count));
        __mmask16 copies = _mm512_mask_cmpge_epu32_mask(tokens, firsts, _mm512_set1_epi32(NOKV_COPY));

        /* 1. A symbol's length is its last byte. One that the dictionary lacks is taken for literals, and gets a length below 1. */
        __m512i symbol_ends = _mm512_mask_i32gather_epi32(one, symbols, symbol_offsets, u->items->bytes + 12, 1);
        __m512i lengths = _mm512_maskz_sub_epi32(tokens, firsts, _mm512_set1_epi32(NOKV_LITERAL - 1));
        lengths = _mm512_mask_sub_epi32(lengths, copies, firsts, _mm512_set1_epi32(NOKV_COPY - NOKV_COPY_MIN));
        lengths = _mm512_mask_srli_epi32(lengths, symbols, symbol_ends, 24);
        malformed |= _mm512_mask_cmplt_epi32_mask(tokens, lengths, one);

        /* 2. One move is not enough for a long token, or for a copy that overlaps its own output or has the distance 0. */
        __m512i ends = _mm512_add_epi32(nokv_running_sums(lengths), total), places = _mm512_sub_epi32(ends, lengths);
        __mmask16 slow = _mm512_cmpgt_epi32_mask(lengths, _mm512_mask_min_epi32(move_size, copies, move_size, distances));
        _mm512_storeu_si512(batch->places + i, _mm512_mask_xor_epi32(places, slow, places, _mm512_set1_epi32(-1)));
        total = _mm512_permutexvar_epi32(_mm512_set1_epi32(NOKV_LANES - 1), ends);

        /* 3. Literals follow their token's first byte. A copy must begin within the output. */
        __m512i offsets = _mm512_add_epi32(nokv_load_lanes(batch->starts + i), one);
        offsets = _mm512_mask_mov_epi32(offsets, symbols, symbol_offsets);
        offsets = _mm512_mask_sub_epi32(offsets, copies, places, distances);
        malformed |= _mm512_mask_cmplt_epi32_mask(copies, offsets, output_start);
        nokv_store_sources(u, batch->sources + i, _mm512_castsi512_si256(offsets), (__mmask8)symbols, (__mmask8)copies);
        nokv_store_sources(u, batch->sources + i + 8, _mm512_extracti64x4_epi64(offsets, 1), symbols >> 8, copies >> 8);
    }
    batch->out_size = (uint32_t)_mm_cvtsi128_si32(_mm512_castsi512_si128(total));
    return !malformed && batch->out_size <= (size_t)(u->limit - u->out);
}

/* Write the output of the batch, and advance the unpacker. Return 0 if a token is malformed. */
NOKV_WIDE static inline int nokv_make_moves(nokv_unpacker* u, const nokv_batch* batch) {
#pragma GCC unroll 4
    for (size_t i = 0, count = batch->count; i < count; i++) {
        if (__builtin_expect(batch->places[i] >= 0, 1)) {
            memmove(u->out + batch->places[i], batch->sources[i], 16);
        } else {
            nokv_unpacker slow = *u;
            slow.in += batch->starts[i];
            slow.out += ~batch->places[i];
            if (!nokv_unpack_token(&slow)) return 0;
        }
    }
    u->in += batch->in_size;
    u->out += batch->out_size;
    return 1;
}

/* Like nokv_unpack, for a value of less than 2 GiB. The processor must pass nokv_can_unpack_wide. */
NOKV_WIDE static int nokv_unpack_wide(const nokv_symbols* symbols, const uint8_t* in, size_t size, uint8_t* target,
                                      size_t raw_size) {
    nokv_unpacker u = nokv_unpacker_start(symbols, in, size, target, raw_size);
    nokv_batch batch;
    while (nokv_has_tokens(&u)) {
        if (!nokv_find_tokens(&u, &batch) || !nokv_plan_moves(&u, &batch) || !nokv_make_moves(&u, &batch)) return 0;
        /* This is a long copy, unless the batch was full. */
        if (nokv_has_tokens(&u) && !nokv_unpack_token(&u)) return 0;
    }
    return nokv_is_complete(&u);
}
#else
static int nokv_can_unpack_wide(void) { return 0; }
#define nokv_unpack_wide nokv_unpack
#endif
#endif
