/* The library `cjson`, with the default settings of Redis. Tables are read without their metatables. */
#include <math.h>
#include <stdio.h>

#include "lua_state.h"

enum { JSON_DEPTH_MAX = 1000, NUMBER_TEXT_BYTES = 32 };
/* An array may have holes if it has at most this length, or is at most this many times as long as it has elements. */
enum { SPARSE_SAFE_LENGTH = 10, SPARSE_RATIO = 2 };
enum { HIGH_SURROGATES = 0xD800, LOW_SURROGATES = 0xDC00, SURROGATES_END = 0xE000, ESCAPE_BYTES = 6 /* \uXXXX */ };

/* The bytes that have a short escape, and the letter after the backslash for each. */
static const char ESCAPED_BYTES[] = "\"\\/\b\f\n\r\t", ESCAPE_LETTERS[] = "\"\\/bfnrt";

/* -- encoding ----------------------------------------------------------------------------------------------------- */
static void json_string(Sandbox* s, const char* text, size_t size) {
    size_t start = 0; /* the bytes from here to `at` need no escape, and are copied together */
    add_byte(s, '"');
    for (size_t at = 0; at < size; at++) {
        unsigned char byte = text[at];
        /* As in cjson, control characters, DEL, the quote and both slashes are escaped. */
        if (byte >= 32 && byte != 127 && byte != '"' && byte != '\\' && byte != '/') continue;
        const char* known = memchr(ESCAPED_BYTES, byte, sizeof ESCAPED_BYTES - 1);
        char code[8];
        int code_size = known ? snprintf(code, sizeof code, "\\%c", ESCAPE_LETTERS[known - ESCAPED_BYTES])
                              : snprintf(code, sizeof code, "\\u%04x", byte);
        add_text(s, text + start, at - start);
        add_text(s, code, code_size);
        start = at + 1;
    }
    add_text(s, text + start, size - start);
    add_byte(s, '"');
}

static void json_number(Sandbox* s, double number) {
    char digits[NUMBER_TEXT_BYTES], *end = digits + sizeof digits, *at = end;
    if (!isfinite(number)) luaL_error(s->L, "Cannot serialise number: must not be NaN or Inf");
    /* Below 1e14, the format %.14g prints a whole number as its plain digits. */
    if (number >= 1 && number < 1e14 && number == floor(number)) { /* the usual case needs no `snprintf` */
        for (int64_t left = (int64_t)number; left; left /= 10) *--at = '0' + left % 10;
        add_text(s, at, end - at);
    } else {
        add_text(s, digits, snprintf(digits, sizeof digits, "%.14g", number));
    }
}

/* Returns the highest key of the table on top, or 0 if a key is not a positive integer. Sets the number of keys, or
 * -1 in that case. */
static double highest_index(lua_State* L, double* count) {
    double highest = 0;
    *count = 0;
    for (lua_pushnil(L); lua_next(L, -2); pop(L, 1)) {
        double key = lua_type(L, -2) == LUA_TNUMBER ? lua_tonumber(L, -2) : 0;
        if (key < 1 || key != floor(key)) {
            pop(L, 2);
            *count = -1;
            return 0;
        }
        highest = fmax(highest, key);
        *count += 1;
    }
    return highest;
}

static void json_value(Sandbox* s, int depth);

static void json_array(Sandbox* s, double length, int depth) {
    add_byte(s, '[');
    for (int index = 1; index <= length; index++) {
        if (index > 1) add_byte(s, ',');
        lua_rawgeti(s->L, -1, index);
        json_value(s, depth + 1);
    }
    add_byte(s, ']');
}

static void json_object(Sandbox* s, int depth) {
    lua_State* L = s->L;
    add_byte(s, '{');
    lua_pushnil(L);
    for (int is_first = 1; lua_next(L, -2); is_first = 0) { /* The key is now at -2, and the value at -1. */
        int key_type = lua_type(L, -2);
        if (key_type != LUA_TSTRING && key_type != LUA_TNUMBER)
            luaL_error(L, "Cannot serialise %s: table key must be a number or string", lua_typename(L, key_type));
        if (!is_first) add_byte(s, ',');
        if (key_type == LUA_TNUMBER) add_byte(s, '"');
        lua_pushvalue(L, -2); /* `lua_next` needs the key again, so a copy is encoded */
        json_value(s, depth);
        if (key_type == LUA_TNUMBER) add_byte(s, '"');
        add_byte(s, ':');
        json_value(s, depth + 1);
    }
    add_byte(s, '}');
}

/* Encodes the value on top of the stack, and pops it. */
static void json_value(Sandbox* s, int depth) {
    lua_State* L = s->L;
    int type = lua_type(L, -1);
    size_t size;
    if (type == LUA_TSTRING) {
        const char* text = lua_tolstring(L, -1, &size);
        json_string(s, text, size);
    } else if (type == LUA_TNUMBER) {
        json_number(s, lua_tonumber(L, -1));
    } else if (type == LUA_TBOOLEAN) {
        const char* word = lua_toboolean(L, -1) ? "true" : "false";
        add_text(s, word, strlen(word));
    } else if (type == LUA_TNIL || type == LUA_TLIGHTUSERDATA) { /* `cjson.null` is the only light userdata */
        add_text(s, "null", 4);
    } else if (type != LUA_TTABLE) {
        luaL_error(L, "Cannot serialise %s: type not supported", lua_typename(L, type));
    } else {
        if (depth > JSON_DEPTH_MAX || !lua_checkstack(L, 4)) luaL_error(L, "Cannot serialise, excessive nesting (%d)", depth);
        poll_limits(s);
        double count, length = highest_index(L, &count);
        if (length > SPARSE_SAFE_LENGTH && length > SPARSE_RATIO * count)
            luaL_error(L, "Cannot serialise table: excessively sparse array");
        if (length) json_array(s, length, depth);
        else json_object(s, depth); /* As in Redis, an empty table is an object. */
    }
    pop(L, 1);
}

static int cjson_encode(lua_State* L) {
    if (lua_gettop(L) != 1) luaL_argerror(L, 1, "expected 1 argument");
    Sandbox* s = begin_text(L);
    json_value(s, 1);
    return push_text(s);
}

/* -- decoding ----------------------------------------------------------------------------------------------------- */
/* The input is a Lua string, so a zero byte follows it. No function reads past a zero byte. */
typedef struct {
    Sandbox* s;
    const char *start, *at;
} JsonInput;

/* Raises the error of cjson for an unexpected token. If `found` is NULL, the token at the present position is named. */
static void json_expected(JsonInput* in, const char* expected, const char* found) {
    static const char marks[] = "{}[]:,\"";
    static const char* names[] = {"T_OBJ_BEGIN", "T_OBJ_END", "T_ARR_BEGIN", "T_ARR_END", "T_COLON", "T_COMMA", "T_STRING", "T_END"};
    const char* mark = strchr(marks, *in->at); /* At the end of the input, this finds the zero byte after the marks. */
    if (!found && mark) found = names[mark - marks];
    if (!found) found = *in->at >= '0' && *in->at <= '9' ? "T_NUMBER" : "invalid token";
    luaL_error(in->s->L, "Expected %s but found %s at character %d", expected, found, (int)(in->at - in->start) + 1);
}

/* Skips white space, and then `mark` if it comes next. Returns 1 if it has. */
static int json_accept(JsonInput* in, char mark) {
    while (*in->at == ' ' || *in->at == '\n' || *in->at == '\t' || *in->at == '\r') in->at++;
    if (*in->at != mark) return 0;
    in->at++;
    return 1;
}

/* Returns the code of the escape \uXXXX at `at`, or -1. */
static long json_code(const char* at) {
    char digits[5] = {0};
    if (at[0] != '\\' || at[1] != 'u') return -1;
    for (int i = 0; i < 4; i++)
        if (!(digits[i] = at[2 + i]) || !strchr("0123456789abcdefABCDEF", digits[i])) return -1;
    return strtol(digits, NULL, 16);
}

static void add_utf8(Sandbox* s, long code) {
    static const int first_marks[] = {0x00, 0xC0, 0xE0, 0xF0}; /* by the number of following bytes, of six bits each */
    int following = (code > 0x7F) + (code > 0x7FF) + (code > 0xFFFF);
    add_byte(s, first_marks[following] | (code >> (6 * following)));
    while (following--) add_byte(s, 0x80 | ((code >> (6 * following)) & 0x3F));
}

/* Reads a string whose opening quote has been passed, and pushes it. */
static void json_read_string(JsonInput* in, const char* expected) {
    Sandbox* s = in->s;
    for (;;) {
        size_t run = strcspn(in->at, "\"\\");
        add_text(s, in->at, run);
        in->at += run;
        if (*in->at == '"') break;
        if (!*in->at) json_expected(in, expected, "unexpected end of string");
        if (in->at[1] != 'u') {
            const char* known = memchr(ESCAPE_LETTERS, in->at[1], sizeof ESCAPE_LETTERS - 1);
            if (!known) json_expected(in, expected, "invalid escape code");
            add_byte(s, ESCAPED_BYTES[known - ESCAPE_LETTERS]);
            in->at += 2;
            continue;
        }

        /* A character above 0xFFFF is written as two escapes: a high surrogate, and then a low one. */
        long code = json_code(in->at);
        long low = code >= HIGH_SURROGATES && code < LOW_SURROGATES ? json_code(in->at + ESCAPE_BYTES) : -1;
        int is_pair = low >= LOW_SURROGATES && low < SURROGATES_END;
        if (is_pair) code = 0x10000 + ((code - HIGH_SURROGATES) << 10 | (low - LOW_SURROGATES));
        if (code < 0 || (code >= HIGH_SURROGATES && code < SURROGATES_END))
            json_expected(in, expected, "invalid unicode escape code");
        in->at += is_pair ? 2 * ESCAPE_BYTES : ESCAPE_BYTES;
        add_utf8(s, code);
    }
    in->at++;
    push_text(s);
}

/* Reads one value and pushes it. */
static void json_read_value(JsonInput* in, int depth) {
    lua_State* L = in->s->L;
    int is_object = json_accept(in, '{');
    /* An object or an array. Both become a table, and differ only in whether each element has a key before it. */
    if (is_object || json_accept(in, '[')) {
        if (depth > JSON_DEPTH_MAX || !lua_checkstack(L, 4))
            luaL_error(L, "Found too many nested data structures (%d) at character %d", depth, (int)(in->at - in->start));
        lua_createtable(L, 0, 0);
        char closing = is_object ? '}' : ']';
        if (json_accept(in, closing)) return;
        int index = 0;
        do {
            if (is_object) {
                if (!json_accept(in, '"')) json_expected(in, "object key string", NULL);
                json_read_string(in, "object key string");
                if (!json_accept(in, ':')) json_expected(in, "colon", NULL);
            }
            json_read_value(in, depth + 1);
            if (is_object) lua_rawset(L, -3);
            else lua_rawseti(L, -2, ++index);
        } while (json_accept(in, ','));
        if (!json_accept(in, closing)) json_expected(in, is_object ? "comma or object end" : "comma or array end", NULL);
    } else if (json_accept(in, '"')) {
        json_read_string(in, "value");
    } else if (!strncmp(in->at, "true", 4) || !strncmp(in->at, "false", 5)) {
        lua_pushboolean(L, *in->at == 't');
        in->at += *in->at == 't' ? 4 : 5;
    } else if (!strncmp(in->at, "null", 4)) {
        lua_pushlightuserdata(L, NULL);
        in->at += 4;
    } else {
        char* end;
        lua_pushnumber(L, strtod(in->at, &end));
        if (end == in->at || *in->at == '.') json_expected(in, "value", NULL);
        in->at = end;
    }
}

static int cjson_decode(lua_State* L) {
    if (lua_gettop(L) != 1) luaL_argerror(L, 1, "expected 1 argument");
    const char* text = luaL_checklstring(L, 1, NULL);
    JsonInput in = {begin_text(L), text, text};
    json_read_value(&in, 1);
    if (!json_accept(&in, 0)) json_expected(&in, "the end", NULL);
    return 1;
}
