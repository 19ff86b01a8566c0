/* A Lua 5.1 state with a memory limit and a time limit.
 *
 * The interpreter is the one inside the package lupa. Its C API is looked up at run time, because crossing into Lua
 * through lupa's Python objects costs more than the commands that a script runs.
 *
 * Lua raises errors with longjmp. Code that holds Python references must therefore never raise one: it runs with
 * `enforcing` off, so that no allocation is refused, and returns a status. */
#ifndef NOKV_LUA_STATE_H
#define NOKV_LUA_STATE_H

#include <dlfcn.h>
#include <stddef.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

typedef struct lua_State lua_State;
typedef int (*lua_CFunction)(lua_State*);
typedef void* (*lua_Alloc)(void*, void*, size_t, size_t);
typedef struct {
    int event;
    const char *name, *namewhat, *what, *source;
    int currentline;
    char rest[256]; /* the fields that are not used here */
} lua_Debug;
typedef void (*lua_Hook)(lua_State*, lua_Debug*);

enum { LUA_TNONE = -1, LUA_TNIL, LUA_TBOOLEAN, LUA_TLIGHTUSERDATA, LUA_TNUMBER, LUA_TSTRING, LUA_TTABLE, LUA_TFUNCTION };
enum { LUA_REGISTRYINDEX = -10000, LUA_GLOBALSINDEX = -10002, LUA_MASKCOUNT = 8, LUA_GCCOLLECT = 2 };
#define UPVALUE(number) (LUA_GLOBALSINDEX - (number))

#define LUA_FUNCTIONS(X) \
    X(lua_State*, lua_newstate, (lua_Alloc, void*)) \
    X(void, lua_close, (lua_State*)) \
    X(lua_Alloc, lua_getallocf, (lua_State*, void**)) \
    X(int, lua_gc, (lua_State*, int, int)) \
    X(int, lua_sethook, (lua_State*, lua_Hook, int, int)) \
    X(int, lua_getstack, (lua_State*, int, lua_Debug*)) \
    X(int, lua_getinfo, (lua_State*, const char*, lua_Debug*)) \
    X(void, lua_call, (lua_State*, int, int)) \
    X(int, lua_pcall, (lua_State*, int, int, int)) \
    X(int, lua_error, (lua_State*)) \
    X(int, lua_gettop, (lua_State*)) \
    X(void, lua_settop, (lua_State*, int)) \
    X(int, lua_checkstack, (lua_State*, int)) \
    X(void, lua_insert, (lua_State*, int)) \
    X(void, lua_replace, (lua_State*, int)) \
    X(int, lua_type, (lua_State*, int)) \
    X(const char*, lua_typename, (lua_State*, int)) \
    X(int, lua_isstring, (lua_State*, int)) \
    X(int, lua_toboolean, (lua_State*, int)) \
    X(double, lua_tonumber, (lua_State*, int)) \
    X(const char*, lua_tolstring, (lua_State*, int, size_t*)) \
    X(size_t, lua_objlen, (lua_State*, int)) \
    X(void, lua_pushnil, (lua_State*)) \
    X(void, lua_pushboolean, (lua_State*, int)) \
    X(void, lua_pushnumber, (lua_State*, double)) \
    X(void, lua_pushstring, (lua_State*, const char*)) \
    X(void, lua_pushlstring, (lua_State*, const char*, size_t)) \
    X(void, lua_pushvalue, (lua_State*, int)) \
    X(void, lua_pushlightuserdata, (lua_State*, void*)) \
    X(void, lua_pushcclosure, (lua_State*, lua_CFunction, int)) \
    X(void, lua_createtable, (lua_State*, int, int)) \
    X(int, lua_next, (lua_State*, int)) \
    X(void, lua_gettable, (lua_State*, int)) \
    X(void, lua_getfield, (lua_State*, int, const char*)) \
    X(void, lua_setfield, (lua_State*, int, const char*)) \
    X(void, lua_rawget, (lua_State*, int)) \
    X(void, lua_rawset, (lua_State*, int)) \
    X(void, lua_rawgeti, (lua_State*, int, int)) \
    X(void, lua_rawseti, (lua_State*, int, int)) \
    X(int, lua_setfenv, (lua_State*, int)) \
    X(void, luaL_openlibs, (lua_State*)) \
    X(int, luaL_loadbuffer, (lua_State*, const char*, size_t, const char*)) \
    X(int, luaL_ref, (lua_State*, int)) \
    X(void, luaL_unref, (lua_State*, int, int)) \
    X(int, luaL_error, (lua_State*, const char*, ...)) \
    X(int, luaL_argerror, (lua_State*, int, const char*)) \
    X(void, luaL_checkstack, (lua_State*, int, const char*)) \
    X(double, luaL_checknumber, (lua_State*, int)) \
    X(ptrdiff_t, luaL_checkinteger, (lua_State*, int)) \
    X(ptrdiff_t, luaL_optinteger, (lua_State*, int, ptrdiff_t)) \
    X(const char*, luaL_checklstring, (lua_State*, int, size_t*))

#define DECLARE(result, name, arguments) static result(*name) arguments;
LUA_FUNCTIONS(DECLARE)

/* Returns NULL, or the name of what could not be found. */
static const char* load_lua(const char* path) {
    void* library = dlopen(path, RTLD_NOW | RTLD_LOCAL);
    if (!library) return path;
#define FIND(result, name, arguments) \
    if (!(name = (result(*) arguments)dlsym(library, #name))) return #name;
    LUA_FUNCTIONS(FIND)
    return NULL;
}

enum { RUNNING, STOPPED_BY_HOST, OUT_OF_MEMORY };
enum { CHECK_INTERVAL_NS = 2000000, LARGE_BLOCK_BYTES = 1 << 16, HUGE_BLOCK_BYTES = 1 << 22 };
/* How many instructions Lua runs between two polls: at first, and once the script has allocated a large or huge block. */
enum { HOOK_INSTRUCTIONS = 200, LARGE_HOOK_INSTRUCTIONS = 24, HUGE_HOOK_INSTRUCTIONS = 4 };
enum { ERROR_FRAMES_MAX = 12 }; /* how far up the call stack an error looks for a line of the script */

typedef struct Sandbox {
    lua_State* L;
    size_t used, limit;    /* the bytes that Lua has allocated, and their maximum */
    int enforcing;         /* an allocation beyond the limit is refused */
    int stopped;           /* RUNNING, or the reason why the script must stop */
    int error_line;        /* the line of the script at its last error */
    int hook_instructions; /* the present number of instructions between two polls */
    int64_t next_check_ns; /* when `check` is due; 0 before the script's first poll */
    void* host;
    int (*check)(void* host);                      /* nonzero stops the script */
    int (*call)(void* host, lua_State*, int kind); /* pushes a result: 0 return it, 1 raise it, -1 stop the script */
    /* Library functions build their output here, from `floor` on. It belongs to the state, so an error leaks nothing. */
    char* text;
    size_t floor, size, room;
} Sandbox;

/* Returns the sandbox of a state. Lua keeps it as the argument of the allocator. */
static Sandbox* sandbox_of(lua_State* L) {
    void* sandbox;
    lua_getallocf(L, &sandbox);
    return sandbox;
}

static void pop(lua_State* L, int count) { lua_settop(L, -count - 1); }

static void on_instructions(lua_State* L, lua_Debug* where);

/* Raises an error if the script must stop. From then on every instruction raises it again, so pcall does not help. */
static void poll_limits(Sandbox* s) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    int64_t now_ns = (int64_t)now.tv_sec * 1000000000 + now.tv_nsec;
    if (!s->stopped && s->used > s->limit) s->stopped = OUT_OF_MEMORY;
    if (!s->next_check_ns) s->next_check_ns = now_ns + CHECK_INTERVAL_NS;
    if (!s->stopped && now_ns >= s->next_check_ns) {
        s->next_check_ns = now_ns + CHECK_INTERVAL_NS;
        if (s->check(s->host)) s->stopped = STOPPED_BY_HOST;
    }
    if (s->stopped) {
        lua_sethook(s->L, on_instructions, LUA_MASKCOUNT, 1);
        lua_pushboolean(s->L, 0);
        lua_error(s->L);
    }
}

static void on_instructions(lua_State* L, lua_Debug* where) { poll_limits(sandbox_of(L)); }

/* Lua's allocator, which counts the bytes in use. A size of 0 frees the block. */
static void* allocate(void* sandbox, void* block, size_t old_size, size_t size) {
    Sandbox* s = sandbox;
    if (!size) {
        s->used -= old_size;
        free(block);
        return NULL;
    }
    if (s->enforcing && size > old_size && s->used + (size - old_size) > s->limit) {
        s->stopped = OUT_OF_MEMORY;
        lua_sethook(s->L, on_instructions, LUA_MASKCOUNT, 1);
        return NULL;
    }
    /* One instruction on a large value can take milliseconds, so the clock is read more often from now on. */
    int instructions = size >= HUGE_BLOCK_BYTES ? HUGE_HOOK_INSTRUCTIONS : LARGE_HOOK_INSTRUCTIONS;
    if (size >= LARGE_BLOCK_BYTES && instructions < s->hook_instructions && !s->stopped) {
        s->hook_instructions = instructions; /* Setting the hook restarts Lua's count, so it is only done for a change. */
        lua_sethook(s->L, on_instructions, LUA_MASKCOUNT, instructions);
    }
    block = realloc(block, size);
    if (block) s->used += size - old_size;
    return block;
}

/* -- output of library functions ---------------------------------------------------------------------------------- */
/* Starts the output of a library function. The text below `floor` belongs to a `string.gsub` that has called it. */
static Sandbox* begin_text(lua_State* L) {
    Sandbox* s = sandbox_of(L);
    s->size = s->floor;
    return s;
}

/* Returns room for `more` bytes at the end of the text. */
static char* extend_text(Sandbox* s, size_t more) {
    if (!s->text || more > s->room - s->size) {
        size_t room = s->size + more + (s->size >> 1) + 256;
        char* text = more < s->limit && s->size + more < s->limit ? realloc(s->text, room) : NULL;
        if (text) {
            s->text = text;
            s->room = room;
        } else {
            s->stopped = OUT_OF_MEMORY;
        }
        poll_limits(s); /* If there is no room, this raises an error and does not return. */
    }
    s->size += more;
    return s->text + s->size - more;
}

static void add_text(Sandbox* s, const char* data, size_t size) { memcpy(extend_text(s, size), data, size); }
static void add_byte(Sandbox* s, int byte) { *extend_text(s, 1) = (char)byte; }

/* Pushes the output as a string. Returns 1, the number of results of the library function. */
static int push_text(Sandbox* s) {
    lua_pushlstring(s->L, s->text ? s->text + s->floor : "", s->size - s->floor);
    s->size = s->floor;
    return 1;
}

/* -- scripts ------------------------------------------------------------------------------------------------------ */
/* Implements the functions of the table `redis`. Its upvalue tells the host which one was called. */
static int call_host(lua_State* L) {
    Sandbox* s = sandbox_of(L);
    s->enforcing = 0;
    int status = s->stopped ? -1 : s->call(s->host, L, (int)lua_tonumber(L, UPVALUE(1)));
    s->enforcing = 1;
    if (status < 0 && !s->stopped) s->stopped = STOPPED_BY_HOST;
    poll_limits(s);
    return status ? lua_error(L) : 1;
}

/* The message handler of a script. It notes the line and leaves the error as it is. */
static int note_error_line(lua_State* L) {
    lua_Debug frame;
    for (int level = 1; level < ERROR_FRAMES_MAX && lua_getstack(L, level, &frame); level++) {
        if (lua_getinfo(L, "Sl", &frame) && !strcmp(frame.source, "@user_script")) {
            sandbox_of(L)->error_line = frame.currentline;
            break;
        }
    }
    return 1;
}

static void begin_script(Sandbox* s) {
    s->stopped = RUNNING;
    s->error_line = 0;
    s->next_check_ns = 0;
    s->floor = s->size = 0;
    s->hook_instructions = HOOK_INSTRUCTIONS;
    lua_sethook(s->L, on_instructions, LUA_MASKCOUNT, HOOK_INSTRUCTIONS);
}

/* Frees what a large script has left behind, so that it does not count against the next one. */
static void end_script(Sandbox* s) {
    if (s->room > LARGE_BLOCK_BYTES) {
        free(s->text);
        s->text = NULL;
        s->room = 0;
    }
    if (s->stopped || s->used > s->limit / 8) lua_gc(s->L, LUA_GCCOLLECT, 0);
}

#endif
