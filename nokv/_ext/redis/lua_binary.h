/* The libraries `cmsgpack`, `struct` and `bit`. They produce the same bytes as in Redis, because scripts use these bytes
 * as members and digests. */
#include "lua_json.h"

/* As in Redis, a table that is nested more deeply than MSGPACK_DEPTH_MAX is packed as nil. That also ends a cycle. */
enum { MSGPACK_DEPTH_MAX = 16, UNPACK_DEPTH_MAX = 1000 };
enum { INTEGER_BYTES_MAX = 32 }; /* of a field of `struct` */

/* The first bytes of MessagePack values. A FIX form has its number or length in the low bits of that byte. Each other
 * family has consecutive tags, and the number or length that follows doubles its size from one tag to the next. */
enum {
    FIXMAP = 0x80, FIXARRAY = 0x90, FIXSTR = 0xA0,
    PACKED_NIL = 0xC0, PACKED_FALSE = 0xC2, PACKED_TRUE = 0xC3,
    BIN8 = 0xC4, BIN32 = 0xC6,
    FLOAT32 = 0xCA, FLOAT64 = 0xCB,
    UINT8 = 0xCC, INT8 = 0xD0, INT64 = 0xD3,
    STR8 = 0xD9, ARRAY16 = 0xDC, ARRAY32 = 0xDD, MAP16 = 0xDE, MAP32 = 0xDF,
    NEGATIVE_FIXINT = 0xE0,
};
enum { FIXSTR_BYTES_MAX = 31, FIX_ITEMS_MAX = 15 };

/* Adds an integer of `size` bytes. Bytes beyond its lowest eight are 0. */
static void add_number(Sandbox* s, uint64_t value, size_t size, int big_endian) {
    char* out = extend_text(s, size);
    for (size_t at = 0; at < size; at++) out[big_endian ? size - 1 - at : at] = at < 8 ? (char)(value >> 8 * at) : 0;
}

static uint64_t read_unsigned(const char* data, size_t size, int big_endian) {
    uint64_t value = 0;
    for (size_t at = 0; at < size; at++) value = value << 8 | (uint8_t)data[big_endian ? at : size - 1 - at];
    return value;
}

/* Returns the two's complement number in the low `size` bytes. Shifting it up and down again extends its sign. */
static double signed_value(uint64_t bits, size_t size) {
    return size >= 8 ? (double)(int64_t)bits : (double)((int64_t)(bits << (64 - 8 * size)) >> (64 - 8 * size));
}

static uint64_t float_bits(double number, size_t size) {
    union { double d; uint64_t bits; } wide = {number};
    union { float f; uint32_t bits; } narrow = {(float)number};
    return size == 8 ? wide.bits : narrow.bits;
}

static double float_value(uint64_t bits, size_t size) {
    union { uint64_t bits; double d; } wide = {bits};
    union { uint32_t bits; float f; } narrow = {(uint32_t)bits};
    return size == 8 ? wide.d : narrow.f;
}

/* -- cmsgpack ----------------------------------------------------------------------------------------------------- */
static void add_tagged(Sandbox* s, int tag, uint64_t value, size_t size) {
    add_byte(s, tag);
    add_number(s, value, size, 1);
}

static void msgpack_number(Sandbox* s, double number) {
    if (number != floor(number) || number < -0x1p63 || number >= 0x1p63) {
        size_t size = (double)(float)number == number ? 4 : 8;
        add_tagged(s, size == 4 ? FLOAT32 : FLOAT64, float_bits(number, size), size);
    } else if (number >= -32 && number < 128) { /* the byte is the number itself */
        add_byte(s, (int)number);
    } else {
        /* A negative number also needs a sign bit, so it takes as many bytes as an unsigned one of twice its size. */
        double unsigned_equivalent = number < 0 ? -2 * number - 1 : number;
        int doublings = (unsigned_equivalent >= 0x1p8) + (unsigned_equivalent >= 0x1p16) + (unsigned_equivalent >= 0x1p32);
        add_tagged(s, (number < 0 ? INT8 : UINT8) + doublings, (uint64_t)(int64_t)number, (size_t)1 << doublings);
    }
}

static void msgpack_value(Sandbox* s, int depth);

/* Encodes the table on top of the stack. It is an array if its keys are exactly 1 to n, and otherwise a map. */
static void msgpack_table(Sandbox* s, int depth) {
    lua_State* L = s->L;
    luaL_checkstack(L, 4, "in cmsgpack.pack");
    poll_limits(s);
    double keys, highest = highest_index(L, &keys);
    int is_map = highest != keys, count = 0;
    for (lua_pushnil(L); lua_next(L, -2); pop(L, 1)) count++;

    if (count <= FIX_ITEMS_MAX) add_byte(s, (is_map ? FIXMAP : FIXARRAY) | count);
    else if (count <= UINT16_MAX) add_tagged(s, is_map ? MAP16 : ARRAY16, count, 2);
    else add_tagged(s, is_map ? MAP32 : ARRAY32, count, 4);

    if (is_map) {
        for (lua_pushnil(L); lua_next(L, -2);) {
            lua_pushvalue(L, -2); /* `lua_next` needs the key again, so a copy is encoded */
            msgpack_value(s, depth + 1);
            msgpack_value(s, depth + 1);
        }
    } else {
        for (int index = 1; index <= count; index++) {
            lua_rawgeti(L, -1, index);
            msgpack_value(s, depth + 1);
        }
    }
}

/* Encodes the value on top of the stack, and pops it. */
static void msgpack_value(Sandbox* s, int depth) {
    lua_State* L = s->L;
    int type = lua_type(L, -1);
    size_t size;
    if (type == LUA_TSTRING) {
        const char* text = lua_tolstring(L, -1, &size);
        int doublings = (size > UINT8_MAX) + (size > UINT16_MAX);
        if (size <= FIXSTR_BYTES_MAX) add_byte(s, FIXSTR | (int)size);
        else add_tagged(s, STR8 + doublings, size, (size_t)1 << doublings);
        add_text(s, text, size);
    } else if (type == LUA_TNUMBER) {
        msgpack_number(s, lua_tonumber(L, -1));
    } else if (type == LUA_TBOOLEAN) {
        add_byte(s, lua_toboolean(L, -1) ? PACKED_TRUE : PACKED_FALSE);
    } else if (type == LUA_TTABLE && depth < MSGPACK_DEPTH_MAX) {
        msgpack_table(s, depth);
    } else {
        add_byte(s, PACKED_NIL);
    }
    pop(L, 1);
}

static int cmsgpack_pack(lua_State* L) {
    Sandbox* s = begin_text(L);
    int count = lua_gettop(L);
    if (!count) luaL_argerror(L, 0, "MessagePack pack needs input.");
    for (int at = 1; at <= count; at++) {
        lua_pushvalue(L, at);
        msgpack_value(s, 0);
    }
    return push_text(s);
}

typedef struct {
    lua_State* L;
    const char* at;
    size_t left;
} PackedInput;

static const char* take_bytes(PackedInput* in, size_t size) {
    if (size > in->left) luaL_error(in->L, "Missing bytes in input.");
    in->at += size;
    in->left -= size;
    return in->at - size;
}

static uint64_t take_number(PackedInput* in, size_t size) { return read_unsigned(take_bytes(in, size), size, 1); }

static void push_bytes(PackedInput* in, size_t size) { lua_pushlstring(in->L, take_bytes(in, size), size); }

/* Reads one value and pushes it. Each branch relies on the earlier ones for the bounds of its tags. */
static void msgpack_read(PackedInput* in, int depth) {
    lua_State* L = in->L;
    int tag = (int)take_number(in, 1);
    if (depth > UNPACK_DEPTH_MAX) luaL_error(L, "Input is nested too deeply.");
    luaL_checkstack(L, 4, "too many return values at once; use unpack_one or unpack_limit instead.");
    if (tag < FIXMAP || tag >= NEGATIVE_FIXINT) {       /* a small integer, which is the tag itself */
        lua_pushnumber(L, (int8_t)tag);
    } else if (tag < FIXSTR || tag >= ARRAY16) {        /* a map or an array */
        int is_map = tag < FIXARRAY || tag >= MAP16, is_long = tag == ARRAY32 || tag == MAP32;
        uint64_t count = tag < FIXSTR ? (uint64_t)(tag & FIX_ITEMS_MAX) : take_number(in, is_long ? 4 : 2);
        lua_createtable(L, 0, 0);
        for (uint64_t index = 1; index <= count; index++) {
            if (is_map) msgpack_read(in, depth + 1);
            else lua_pushnumber(L, (double)index);
            msgpack_read(in, depth + 1);
            lua_rawset(L, -3);
        }
    } else if (tag < PACKED_NIL) {                      /* a short string, with its length in the tag */
        push_bytes(in, tag - FIXSTR);
    } else if (tag >= STR8) {                           /* a string after a length of 1, 2 or 4 bytes */
        push_bytes(in, take_number(in, (size_t)1 << (tag - STR8)));
    } else if (tag >= BIN8 && tag <= BIN32) {
        push_bytes(in, take_number(in, (size_t)1 << (tag - BIN8)));
    } else if (tag == PACKED_NIL) {
        lua_pushnil(L);
    } else if (tag == PACKED_FALSE || tag == PACKED_TRUE) {
        lua_pushboolean(L, tag == PACKED_TRUE);
    } else if (tag >= FLOAT32 && tag <= INT64) {
        size_t size = (size_t)1 << (tag & 3); /* This holds for the floats and for both kinds of integers. */
        uint64_t bits = take_number(in, size);
        if (tag < UINT8) lua_pushnumber(L, float_value(bits, size));
        else lua_pushnumber(L, tag < INT8 ? (double)bits : signed_value(bits, size));
    } else {
        luaL_error(L, "Bad data format in input.");
    }
}

/* With a limit or an offset, the first result is the offset of the next value, or -1 at the end. */
static int msgpack_unpack(lua_State* L, ptrdiff_t limit, ptrdiff_t offset) {
    size_t size;
    const char* data = luaL_checklstring(L, 1, &size);
    int count = 0, is_whole = !limit && !offset;
    if (offset < 0 || limit < 0 || (size_t)offset > size) luaL_error(L, "Invalid offset or limit.");
    PackedInput in = {L, data + offset, size - offset};
    lua_settop(L, 1);
    for (; in.left && (is_whole || count < limit); count++) msgpack_read(&in, 0);
    if (is_whole) return count;
    lua_pushnumber(L, in.left ? (double)(size - in.left) : -1);
    lua_insert(L, 2);
    return count + 1;
}

static int cmsgpack_unpack(lua_State* L) { return msgpack_unpack(L, 0, 0); }
static int cmsgpack_unpack_one(lua_State* L) { return msgpack_unpack(L, 1, luaL_optinteger(L, 2, 0)); }
static int cmsgpack_unpack_limit(lua_State* L) { return msgpack_unpack(L, luaL_checkinteger(L, 2), luaL_optinteger(L, 3, 0)); }

/* -- struct ------------------------------------------------------------------------------------------------------- */
/* A position in a format string. Its fields are:
 *
 *   b B h H l L T  integers of a fixed size; lower case is signed    f d  floats
 *   iN IN          integers of N bytes                               x    a zero byte without a value
 *   cN             N bytes of a string; with 0, all of it            s    a string that ends with a zero byte
 *
 * Between them, < and > set the byte order, and !N sets the largest alignment. */
typedef struct {
    lua_State* L;
    const char* at;
    int big_endian;
    size_t alignment;
    int code;             /* the letter of the current field */
    size_t size, padding; /* its size, which is 0 if that depends on the value, and the bytes that align it */
} Format;

/* Reads the digits at the present position. Returns `otherwise` if there are none. */
static size_t format_number(Format* f, size_t otherwise) {
    size_t number = 0;
    if (*f->at < '0' || *f->at > '9') return otherwise;
    for (; *f->at >= '0' && *f->at <= '9'; f->at++) {
        number = number * 10 + (*f->at - '0');
        if (number > INT32_MAX) luaL_error(f->L, "integral size overflow");
    }
    return number;
}

/* Moves to the next field, which begins at `offset` or after its padding. Returns 0 at the end. */
static int next_field(Format* f, size_t offset) {
    static const char codes[] = "bBhHlLTfdxs", sizes[] = {1, 1, 2, 2, 8, 8, 8, 4, 8, 1, 0};

    /* 1. Apply the settings before the field. */
    for (f->code = *f->at++; f->code && strchr("<>! ", f->code); f->code = *f->at++) {
        if (f->code == '<' || f->code == '>') f->big_endian = f->code == '>';
        if (f->code != '!') continue;
        f->alignment = format_number(f, 8);
        if (!f->alignment || (f->alignment & (f->alignment - 1)))
            luaL_error(f->L, "alignment %d is not a power of 2", (int)f->alignment);
    }
    if (!f->code) return 0;

    /* 2. Find its size. */
    const char* fixed = strchr(codes, f->code);
    if (fixed) {
        f->size = (size_t)sizes[fixed - codes];
    } else if (f->code == 'c') {
        f->size = format_number(f, 1);
    } else if (f->code == 'i' || f->code == 'I') {
        f->size = format_number(f, 4);
        if (!f->size || f->size > INTEGER_BYTES_MAX) luaL_error(f->L, "integral size %d is outside 1 to 32", (int)f->size);
    } else {
        luaL_error(f->L, "bad argument #1 (invalid format option '%c')", f->code);
    }

    /* 3. Align a number to its own size, but to no more than the format's alignment. */
    size_t unit = f->size < f->alignment ? f->size : f->alignment;
    /* `unit` is normally a power of two, and this is then the distance from `offset` up to its next multiple. */
    f->padding = f->code == 'c' || !unit ? 0 : (unit - (offset & (unit - 1))) & (unit - 1);
    return 1;
}

static Format format_of(lua_State* L) { return (Format){.L = L, .at = luaL_checklstring(L, 1, NULL), .alignment = 1}; }

/* Returns the bits that the current field stores for a number. An integer that does not fit into 64 bits becomes 0. */
static uint64_t field_bits(const Format* f, double number) {
    if (f->code == 'f' || f->code == 'd') return float_bits(number, f->size);
    if (number >= 0 && number < 0x1p64) return (uint64_t)number;
    return number < 0 && number >= -0x1p63 ? (uint64_t)(int64_t)number : 0;
}

static double field_value(const Format* f, uint64_t bits) {
    if (f->code == 'f' || f->code == 'd') return float_value(bits, f->size);
    return f->code >= 'a' ? signed_value(bits, f->size) : (double)bits;
}

static int struct_pack(lua_State* L) {
    Sandbox* s = begin_text(L);
    int argument = 2;
    for (Format f = format_of(L); next_field(&f, s->size - s->floor);) {
        /* Write the zeros of the padding, and one more for the field `x`. */
        add_number(s, 0, f.padding + (f.code == 'x'), 0);
        if (f.code == 'c' || f.code == 's') {
            size_t size;
            const char* text = luaL_checklstring(L, argument++, &size);
            if (size < f.size) luaL_argerror(L, argument, "string too short");
            add_text(s, text, f.size ? f.size : size + (f.code == 's')); /* a zero byte follows every Lua string */
        } else if (f.code != 'x') {
            add_number(s, field_bits(&f, luaL_checknumber(L, argument++)), f.size, f.big_endian);
        }
    }
    return push_text(s);
}

/* Returns the values of the fields, and then the position after them. Lua counts positions from 1. */
static int struct_unpack(lua_State* L) {
    size_t size, at = (size_t)luaL_optinteger(L, 3, 1) - 1;
    const char* data = luaL_checklstring(L, 2, &size);
    if (at == (size_t)-1) luaL_argerror(L, 3, "offset must be 1 or greater");
    Format f = format_of(L);
    for (lua_settop(L, 2); next_field(&f, at); at += f.size) {
        luaL_checkstack(L, 2, "too many results");
        if (f.code == 'c' && !f.size) { /* the length is the value before */
            double length = lua_gettop(L) > 2 && lua_type(L, -1) == LUA_TNUMBER ? lua_tonumber(L, -1) : -1;
            if (!(length >= 0)) luaL_error(L, "format 'c0' needs a previous size");
            f.size = length > size ? size + 1 : (size_t)length;
            pop(L, 1);
        }
        if (at > size || f.padding + f.size > size - at) luaL_argerror(L, 2, "data string too short");
        at += f.padding;
        const char* field = data + at;
        if (f.code == 's') f.size = strlen(field) + 1;
        if (f.size > size - at) luaL_error(L, "unfinished string in data");
        if (f.code == 'c' || f.code == 's') {
            lua_pushlstring(L, field, f.size - (f.code == 's'));
        } else if (f.code != 'x') {
            lua_pushnumber(L, field_value(&f, read_unsigned(field, f.size, f.big_endian)));
        }
    }
    lua_pushnumber(L, (double)at + 1);
    return lua_gettop(L) - 2;
}

static int struct_size(lua_State* L) {
    size_t size = 0;
    for (Format f = format_of(L); next_field(&f, size); size += f.padding + f.size)
        if (!f.size) luaL_argerror(L, 1, f.code == 's' ? "option 's' has no fixed size" : "option 'c0' has no fixed size");
    lua_pushnumber(L, (double)size);
    return 1;
}

/* -- bit ---------------------------------------------------------------------------------------------------------- */
/* Returns an argument as 32 bits. After 1.5 * 2^52 is added, a double has the rounded number in its lowest bits. */
static uint32_t bits_of(lua_State* L, int argument) {
    return (uint32_t)float_bits(luaL_checknumber(L, argument) + 0x1.8p52, 8);
}

/* Defines the function `bit.name`, which applies `statement` to its first argument `x` and returns that as signed. */
#define BIT_FUNCTION(name, statement) \
    static int bit_##name(lua_State* L) { \
        uint32_t x = bits_of(L, 1); \
        statement; \
        lua_pushnumber(L, (int32_t)x); \
        return 1; \
    }
#define BIT_FOLD(name, operator) BIT_FUNCTION(name, for (int at = lua_gettop(L); at > 1; at--) x operator bits_of(L, at))
#define BIT_SHIFT(name, result) BIT_FUNCTION(name, uint32_t n = bits_of(L, 2) & 31; x = (result))

BIT_FUNCTION(tobit, (void)0)
BIT_FUNCTION(bnot, x = ~x)
BIT_FUNCTION(bswap, x = __builtin_bswap32(x))
BIT_FOLD(band, &=)
BIT_FOLD(bor, |=)
BIT_FOLD(bxor, ^=)
BIT_SHIFT(lshift, x << n)
BIT_SHIFT(rshift, x >> n)
BIT_SHIFT(arshift, (int32_t)x >> n)
BIT_SHIFT(rol, x << n | x >> (-n & 31))
BIT_SHIFT(ror, x >> n | x << (-n & 31))

/* Returns the last n hexadecimal digits of a number. A negative n asks for upper case. */
static int bit_tohex(lua_State* L) {
    char digits[9];
    int64_t wanted = lua_type(L, 2) == LUA_TNONE ? 8 : (int32_t)bits_of(L, 2);
    snprintf(digits, 9, wanted < 0 ? "%08X" : "%08x", (unsigned)bits_of(L, 1));
    lua_pushstring(L, digits + (llabs(wanted) < 8 ? 8 - llabs(wanted) : 0));
    return 1;
}
