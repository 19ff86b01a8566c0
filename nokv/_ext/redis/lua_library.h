/* The C functions that scripts get. Besides the libraries of Redis, these are replacements for Lua's pattern matching and
 * `string.rep`: one call of the originals can run for hours, and a long pattern overflows their C stack.
 *
 * The matcher backtracks, as Lua's does. It counts its work and polls the script's limits, and it bounds its recursion.
 * Section 5.4.1 of the Lua 5.1 manual defines the patterns. A pattern ends at its first zero byte. */
#include <ctype.h>

#include "lua_binary.h"

enum { CAPTURES_MAX = 32, MATCH_DEPTH_MAX = 2000, STEPS_PER_POLL = 20000, COMPARED_BYTES_PER_STEP = 16 };
enum { OPEN_CAPTURE = -1, POSITION_CAPTURE = -2 }; /* the sizes of a capture that is not closed yet, and of `()` */

typedef struct {
    Sandbox* s;
    const char *start, *end; /* the subject */
    ptrdiff_t steps;         /* the work since the last poll */
    int count;               /* the number of captures */
    struct { const char* start; ptrdiff_t size; } captures[CAPTURES_MAX];
} Matcher;

/* -- matching ----------------------------------------------------------------------------------------------------- */
static void spend(Matcher* m, ptrdiff_t steps) {
    m->steps += steps;
    if (m->steps < STEPS_PER_POLL) return;
    m->steps = 0;
    poll_limits(m->s);
}

/* Returns 1 if a byte matches `%letter`. Upper case negates a class, and any other letter stands for itself. */
static int in_class(int byte, int letter) {
    int found;
    switch (tolower(letter)) {
    case 'a': found = isalpha(byte); break;
    case 'c': found = iscntrl(byte); break;
    case 'd': found = isdigit(byte); break;
    case 'l': found = islower(byte); break;
    case 'p': found = ispunct(byte); break;
    case 's': found = isspace(byte); break;
    case 'u': found = isupper(byte); break;
    case 'w': found = isalnum(byte); break;
    case 'x': found = isxdigit(byte); break;
    case 'z': found = !byte; break;
    default: return byte == letter;
    }
    return isupper(letter) ? !found : found != 0;
}

/* Returns the end of the single-byte item that begins at `p`: a byte, a class or a set. */
static const char* item_end(Matcher* m, const char* p) {
    if (*p == '%' && !p[1]) luaL_error(m->s->L, "malformed pattern (ends with '%%')");
    if (*p != '[') return p + (*p == '%' ? 2 : 1);
    p += p[1] == '^' ? 2 : 1;
    do { /* The first byte of a set is a member even if it is `]`. */
        if (!*p) luaL_error(m->s->L, "malformed pattern (missing ']')");
        p += *p == '%' && p[1] ? 2 : 1;
    } while (*p != ']');
    return p + 1;
}

/* Returns 1 if a byte matches the single-byte item from `item` to `end`. */
static int item_takes(Matcher* m, const char* item, const char* end, uint8_t byte) {
    const uint8_t *p = (const uint8_t*)item, *closing = (const uint8_t*)end - 1;
    spend(m, end - item);
    if (*p == '%') return in_class(byte, p[1]);
    if (*p != '[') return *p == '.' || *p == byte;
    int negated = p[1] == '^', found = 0;
    for (p += 1 + negated; p < closing && !found;) {
        if (*p == '%') {
            found = in_class(byte, p[1]);
            p += 2;
        } else if (p[1] == '-' && p + 2 < closing) {
            found = *p <= byte && byte <= p[2];
            p += 3;
        } else {
            found = *p++ == byte;
        }
    }
    return found != negated;
}

/* Matches `%bxy` at `at`, and returns the end of the balanced text, or NULL. */
static const char* match_balanced(Matcher* m, const char* at, char opening, char closing) {
    if (at == m->end || *at++ != opening) return NULL;
    for (ptrdiff_t open = 1; open; at++) {
        if (at == m->end) return NULL;
        if (*at == closing) open--;
        else if (*at == opening) open++;
        spend(m, 1);
    }
    return at;
}

/* Matches `%1` to `%9` at `at`, and returns the end of the repeated capture, or NULL. */
static const char* match_capture(Matcher* m, const char* at, int index) {
    if (index < 0 || index >= m->count || m->captures[index].size == OPEN_CAPTURE)
        luaL_error(m->s->L, "invalid capture index");
    ptrdiff_t size = m->captures[index].size;
    spend(m, size / COMPARED_BYTES_PER_STEP + 1);
    if (size == POSITION_CAPTURE || m->end - at < size || memcmp(at, m->captures[index].start, size)) return NULL;
    return at + size;
}

/* Returns the end of a match of the pattern `p` that begins at `at`, or NULL.
 *
 * The loop handles one element of the pattern at a time. It recurses only where a failure later on has to be undone or
 * answered with another choice. */
static const char* match_here(Matcher* m, const char* at, const char* p, int depth) {
    lua_State* L = m->s->L;
    const char* found;
    if (depth > MATCH_DEPTH_MAX) luaL_error(L, "pattern too complex");
    while (*p) {
        if (*p == '(') {
            int is_position = p[1] == ')';
            if (m->count == CAPTURES_MAX) luaL_error(L, "too many captures");
            m->captures[m->count].start = at;
            m->captures[m->count++].size = is_position ? POSITION_CAPTURE : OPEN_CAPTURE;
            found = match_here(m, at, p + 1 + is_position, depth + 1);
            if (!found) m->count--;
            return found;
        } else if (*p == ')') {
            int open = m->count - 1;
            while (open >= 0 && m->captures[open].size != OPEN_CAPTURE) open--;
            if (open < 0) luaL_error(L, "invalid pattern capture");
            m->captures[open].size = at - m->captures[open].start;
            found = match_here(m, at, p + 1, depth + 1);
            if (!found) m->captures[open].size = OPEN_CAPTURE;
            return found;
        } else if (*p == '$' && !p[1]) {
            return at == m->end ? at : NULL;
        } else if (*p == '%' && p[1] == 'b') {
            if (!p[2] || !p[3]) luaL_error(L, "unbalanced pattern");
            at = match_balanced(m, at, p[2], p[3]);
            if (!at) return NULL;
            p += 4;
        } else if (*p == '%' && p[1] == 'f') { /* a frontier: the previous byte is not in the set, and the next one is */
            const char* set = p + 2;
            if (*set != '[') luaL_error(L, "missing '[' after '%%f' in pattern");
            p = item_end(m, set);
            if (item_takes(m, set, p, at == m->start ? 0 : at[-1]) || !item_takes(m, set, p, *at)) return NULL;
        } else if (*p == '%' && isdigit((uint8_t)p[1])) {
            at = match_capture(m, at, p[1] - '1');
            if (!at) return NULL;
            p += 2;
        } else {
            const char* end = item_end(m, p); /* A quantifier may follow there. */
            if (*end == '-') {                /* as few bytes as possible */
                while (!(found = match_here(m, at, end + 1, depth + 1)) && at < m->end && item_takes(m, p, end, *at)) at++;
                return found;
            }

            /* Take as many bytes as possible, and give them back one by one. The shortest choice is left to the loop. */
            int repeats = *end == '*' || *end == '+', optional = *end == '*' || *end == '?';
            const char* reach = at;
            while (reach < m->end && (repeats || reach == at) && item_takes(m, p, end, *reach)) reach++;
            if (reach == at && !optional) return NULL;
            p = repeats || optional ? end + 1 : end;
            if (!optional) at++;
            for (; reach > at; reach--) {
                found = match_here(m, reach, p, depth + 1);
                if (found) return found;
            }
        }
        spend(m, 1);
    }
    return at;
}

/* Starts a new attempt to match the whole pattern at `at`. */
static const char* match_at(Matcher* m, const char* at, const char* pattern) {
    m->count = 0;
    spend(m, 1);
    return match_here(m, at, pattern, 0);
}

/* -- the functions of the library `string` ------------------------------------------------------------------------ */
static void begin_matching(Matcher* m, lua_State* L, int subject) {
    size_t size;
    m->s = sandbox_of(L);
    m->start = luaL_checklstring(L, subject, &size);
    m->end = m->start + size;
    m->steps = 0;
}

/* Pushes one capture. A pattern without captures has the whole match, from `from` to `to`, as its first. */
static void push_capture(Matcher* m, int index, const char* from, const char* to) {
    lua_State* L = m->s->L;
    if (index >= m->count && index) luaL_error(L, "invalid capture index");
    else if (!m->count) lua_pushlstring(L, from, to - from);
    else if (m->captures[index].size == OPEN_CAPTURE) luaL_error(L, "unfinished capture");
    else if (m->captures[index].size == POSITION_CAPTURE) lua_pushnumber(L, m->captures[index].start - m->start + 1);
    else lua_pushlstring(L, m->captures[index].start, m->captures[index].size);
}

/* Pushes all captures and returns their number. If `from` is NULL, the whole match does not stand in for them. */
static int push_captures(Matcher* m, const char* from, const char* to) {
    int count = m->count ? m->count : from != NULL;
    luaL_checkstack(m->s->L, count, "too many captures");
    for (int index = 0; index < count; index++) push_capture(m, index, from, to);
    return count;
}

/* Implements `string.find` if `wants_place`, and otherwise `string.match`. */
static int search(lua_State* L, int wants_place) {
    Matcher m;
    size_t size;
    begin_matching(&m, L, 1);
    const char* pattern = luaL_checklstring(L, 2, &size);

    /* Lua counts the starting position from 1, or from the end if it is negative. */
    ptrdiff_t first = luaL_optinteger(L, 3, 1), length = m.end - m.start;
    first = first < 0 ? first + length : first - 1;
    if (first < 0) first = 0;
    const char *at = m.start + (first > length ? length : first), *end = NULL;

    if (wants_place && (lua_toboolean(L, 4) || !strpbrk(pattern, "^$*+?.([%-"))) { /* a search for literal text */
        m.count = 0;
        at = memmem(at, m.end - at, pattern, size);
        if (at) end = at + size;
    } else {
        int anchored = *pattern == '^';
        while (!(end = match_at(&m, at, pattern + anchored)) && !anchored && at < m.end) at++;
    }
    if (!end) {
        lua_pushnil(L);
        return 1;
    }
    if (!wants_place) return push_captures(&m, at, end);
    lua_pushnumber(L, at - m.start + 1);
    lua_pushnumber(L, end - m.start);
    return 2 + push_captures(&m, NULL, NULL);
}

static int string_find(lua_State* L) { return search(L, 1); }
static int string_match(lua_State* L) { return search(L, 0); }

/* The iterator of `string.gmatch`. Its upvalues are the subject, the pattern and the offset to go on from. */
static int next_match(lua_State* L) {
    Matcher m;
    begin_matching(&m, L, UPVALUE(1));
    const char* pattern = lua_tolstring(L, UPVALUE(2), NULL);
    for (const char* at = m.start + (ptrdiff_t)lua_tonumber(L, UPVALUE(3)); at <= m.end; at++) {
        const char* end = match_at(&m, at, pattern);
        if (!end) continue;
        lua_pushnumber(L, end - m.start + (end == at)); /* After an empty match, it must move on by one byte. */
        lua_replace(L, UPVALUE(3));
        return push_captures(&m, at, end);
    }
    return 0;
}

static int string_gmatch(lua_State* L) {
    luaL_checklstring(L, 1, NULL);
    luaL_checklstring(L, 2, NULL);
    lua_settop(L, 2);
    lua_pushnumber(L, 0);
    lua_pushcclosure(L, next_match, 3);
    return 1;
}

/* Adds the string on top of the stack to the output, and pops it. */
static void add_top(Sandbox* s) {
    size_t size;
    const char* text = lua_tolstring(s->L, -1, &size);
    add_text(s, text, size);
    pop(s->L, 1);
}

/* Adds what replaces the match from `from` to `to`. The third argument of `string.gsub` is a text, a table or a
 * function. */
static void add_replacement(Matcher* m, const char* from, const char* to) {
    Sandbox* s = m->s;
    lua_State* L = s->L;
    size_t size, floor = s->floor, written = s->size;
    if (lua_isstring(L, 3)) {
        const char* text = lua_tolstring(L, 3, &size);
        spend(m, size);
        for (size_t at = 0; at < size; at++) {
            int is_escaped = text[at] == '%';
            if (is_escaped) at++;
            if (!is_escaped || !isdigit((uint8_t)text[at])) {
                add_byte(s, text[at]);
            } else if (text[at] == '0') {
                add_text(s, from, to - from);
            } else {
                push_capture(m, text[at] - '1', from, to);
                add_top(s);
            }
        }
        return;
    }

    s->floor = written; /* the script's code may call other library functions */
    if (lua_type(L, 3) == LUA_TTABLE) {
        push_capture(m, 0, from, to);
        lua_gettable(L, 3);
    } else {
        lua_pushvalue(L, 3);
        lua_call(L, push_captures(m, from, to), 1);
    }
    s->floor = floor;
    s->size = written;
    if (lua_isstring(L, -1)) return add_top(s);
    if (lua_toboolean(L, -1)) luaL_error(L, "invalid replacement value (a %s)", lua_typename(L, lua_type(L, -1)));
    pop(L, 1);
    add_text(s, from, to - from); /* With nil or false, the match stays as it is. */
}

static int string_gsub(lua_State* L) {
    Matcher m;
    begin_matching(&m, L, 1);
    Sandbox* s = begin_text(L);
    const char *pattern = luaL_checklstring(L, 2, NULL), *at = m.start;
    ptrdiff_t count = 0, most = luaL_optinteger(L, 4, m.end - m.start + 1);
    int anchored = *pattern == '^';
    if (lua_type(L, 3) < LUA_TNUMBER || lua_type(L, 3) > LUA_TFUNCTION) luaL_argerror(L, 3, "string/function/table expected");
    while (count < most) {
        const char* end = match_at(&m, at, pattern + anchored);
        if (end) {
            count++;
            add_replacement(&m, at, end);
        }
        /* Without a match, or after an empty one, one byte is copied. */
        if (end && end > at) at = end;
        else if (at < m.end) add_byte(s, *at++);
        else break;
        if (anchored) break;
    }
    add_text(s, at, m.end - at);
    push_text(s);
    lua_pushnumber(L, (double)count);
    return 2;
}

static int string_rep(lua_State* L) {
    Sandbox* s = begin_text(L);
    size_t size;
    const char* text = luaL_checklstring(L, 1, &size);
    ptrdiff_t count = luaL_checkinteger(L, 2);
    if (size && count > 0) {
        /* A product beyond the limit might overflow. Asking for the limit itself stops the script just as well. */
        size_t total = (size_t)count > s->limit / size ? s->limit : size * count;
        char* out = extend_text(s, total);
        memcpy(out, text, size); /* Each further copy doubles what has been written. */
        for (; size < total; size *= 2) memcpy(out + size, out, size < total - size ? size : total - size);
    }
    return push_text(s);
}

/* Pushes a table with all of these functions, by their full names. sandbox.lua puts them in their places. */
static void push_library(lua_State* L) {
#define ENTRY(library, name) {#library "." #name, library##_##name}
    static const struct { const char* name; lua_CFunction function; } entries[] = {
        ENTRY(cjson, encode), ENTRY(cjson, decode), ENTRY(cmsgpack, pack), ENTRY(cmsgpack, unpack),
        ENTRY(cmsgpack, unpack_one), ENTRY(cmsgpack, unpack_limit), ENTRY(struct, pack), ENTRY(struct, unpack),
        ENTRY(struct, size), ENTRY(bit, tobit), ENTRY(bit, bnot), ENTRY(bit, bswap), ENTRY(bit, band), ENTRY(bit, bor),
        ENTRY(bit, bxor), ENTRY(bit, lshift), ENTRY(bit, rshift), ENTRY(bit, arshift), ENTRY(bit, rol), ENTRY(bit, ror),
        ENTRY(bit, tohex), ENTRY(string, find), ENTRY(string, match), ENTRY(string, gmatch), ENTRY(string, gsub),
        ENTRY(string, rep), {"string.gfind", string_gmatch},
    };
    /* The position of a name here is the `kind` that the host receives. */
    static const char* hosted[] = {"redis.call", "redis.pcall", "redis.setresp", "redis.sha1hex", "redis.log"};
    lua_createtable(L, 0, 0);
    for (size_t at = 0; at < sizeof entries / sizeof *entries; at++) {
        lua_pushcclosure(L, entries[at].function, 0);
        lua_setfield(L, -2, entries[at].name);
    }
    for (size_t at = 0; at < sizeof hosted / sizeof *hosted; at++) {
        lua_pushnumber(L, (double)at);
        lua_pushcclosure(L, call_host, 1);
        lua_setfield(L, -2, hosted[at]);
    }
    lua_pushlightuserdata(L, NULL);
    lua_setfield(L, -2, "cjson.null");
}
