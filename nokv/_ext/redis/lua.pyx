# cython: boundscheck=True
"""Runs Lua scripts, and converts between their values and replies. lua_state.h explains the rules for errors.

A script runs inside one unit. As in Redis, what it has written before an error stays. If it passes a limit, `run` raises
instead, so that its writes are undone. No Python object gets into Lua, and no metamethod runs during a conversion.

Lua's C interface works on a stack. A positive index counts from its bottom, and a negative one from its top, so -1 is the top
value. A reply of Redis that Lua has no type for is a table with one field, such as `{ok = "OK"}` or `{double = 1.5}`.
"""

import os

cimport cython
from libc.stdint cimport INT64_MIN, int64_t
from libc.stdio cimport snprintf
from libc.stdlib cimport free

from nokv._ext.redis.dispatch cimport CommandCore, Executor, find_command
from nokv._ext.redis.rows cimport write_decimal
from nokv._ext.redis.text cimport read_integer

from nokv._ext.redis.dispatch import NeedsThread
from nokv._ext.redis.replies import NULL_ARRAY, BigNumber, CommandError, Decimal, LimitError, Members, Verbatim

cdef extern from "lua_library.h":
    ctypedef struct lua_State
    ctypedef int (*lua_CFunction)(lua_State*) noexcept
    ctypedef struct Sandbox:
        lua_State* L
        size_t used, limit
        int enforcing, stopped, error_line
        void* host
        int (*check)(void*) noexcept
        int (*call)(void*, lua_State*, int) noexcept
        char* text
    enum:
        LUA_TNIL, LUA_TBOOLEAN, LUA_TNUMBER, LUA_TSTRING, LUA_TTABLE, LUA_REGISTRYINDEX, OUT_OF_MEMORY
    const char* load_lua(const char*)
    void* allocate(void*, void*, size_t, size_t) noexcept
    int note_error_line(lua_State*) noexcept
    void push_library(lua_State*)
    void begin_script(Sandbox*)
    void end_script(Sandbox*)
    lua_State* lua_newstate(void* (*)(void*, void*, size_t, size_t) noexcept, void*)
    void lua_close(lua_State*)
    void luaL_openlibs(lua_State*)
    int luaL_loadbuffer(lua_State*, const char*, size_t, const char*)
    int luaL_ref(lua_State*, int)
    void luaL_unref(lua_State*, int, int)
    int lua_pcall(lua_State*, int, int, int)
    int lua_gettop(lua_State*)
    void lua_settop(lua_State*, int)
    int lua_checkstack(lua_State*, int)
    int lua_type(lua_State*, int)
    const char* lua_typename(lua_State*, int)
    int lua_toboolean(lua_State*, int)
    double lua_tonumber(lua_State*, int)
    const char* lua_tolstring(lua_State*, int, size_t*)
    void lua_pushnil(lua_State*)
    void lua_pushboolean(lua_State*, int)
    void lua_pushnumber(lua_State*, double)
    void lua_pushstring(lua_State*, const char*)
    void lua_pushlstring(lua_State*, const char*, size_t)
    void lua_pushvalue(lua_State*, int)
    void lua_pushcclosure(lua_State*, lua_CFunction, int)
    void lua_createtable(lua_State*, int, int)
    int lua_next(lua_State*, int)
    void lua_setfield(lua_State*, int, const char*)
    void lua_rawget(lua_State*, int)
    void lua_rawset(lua_State*, int)
    void lua_rawgeti(lua_State*, int, int)
    void lua_rawseti(lua_State*, int, int)
    int lua_setfenv(lua_State*, int)

cdef enum:
    # These values stay at the bottom of the stack, at these indexes.
    HANDLER = 1                         # the function that notes an error's line
    GLOBALS = 2                         # the table of global variables
    READ_ONLY_GLOBALS = 3               # the view of that table which scripts get

    # The functions of the table `redis`, numbered as in `push_library`.
    CALL = 0
    PCALL = 1
    SETRESP = 2

    # The results of `serve_call`, which tell the C code how to go on.
    RETURN_REPLY = 0                    # return the pushed value to the script
    RAISE_REPLY = 1                     # raise the pushed value as a Lua error
    STOP_SCRIPT = -1                    # end the script, because Python has raised an exception

    LUA_ERRMEM = 4                      # the status of `lua_pcall` after an allocation was refused
    SCRIPTS_MAX = 10000
    DEPTH_MAX = 100                     # the tables in a script's reply may be nested this deeply
    SLOTS_PER_LEVEL = 6                 # enough room on the stack to convert one level of a nested value
    ITEM_BYTES = 64                     # what each element of a reply is assumed to take beside its text
    REPLY_BYTES_MAX = 268435456         # a table can hold the same value many times, so it can be larger outside of Lua

cdef double INT64_END = 9223372036854775808.0   # 2**63


cdef bytes string_at(lua_State* L, int index):
    """Return the string or the number at this index of the stack, as bytes."""
    cdef size_t size = 0
    cdef const char* text = lua_tolstring(L, index, &size)
    return text[:size]


cdef str line_at(lua_State* L, int index):
    """Return the string at this index as text for a status or an error. As in Redis, it ends at a zero byte."""
    return string_at(L, index).partition(b"\0")[0].decode("latin-1")


cdef bytes number_text(double number):
    """Return a number as Redis formats it for a command's argument."""
    cdef char[32] text
    if 1 <= number < 1e15 and number == <int64_t>number:        # the usual case gives the same digits without `snprintf`
        return text[:write_decimal(text, <int64_t>number)]
    return text[:snprintf(text, sizeof(text), "%.17g", number)]


cdef bint push_field(lua_State* L, const char* name, int kind) noexcept:
    """If the table on top has a field of this type, push it and return True."""
    lua_pushstring(L, name)
    lua_rawget(L, -2)
    if lua_type(L, -1) == kind:
        return True
    lua_settop(L, -2)                   # pop the field
    return False


cdef int push_reply(lua_State* L, object reply, bint resp3) except -1:
    """Push the Lua value for a reply, by the rules of Redis for the protocol that the script has chosen."""
    cdef bytes text
    cdef int index = 0
    kind = type(reply)
    if not lua_checkstack(L, SLOTS_PER_LEVEL):
        raise LimitError("ERR the script's stack is full, and the script was undone")
    if kind is bytes or kind is Verbatim:
        lua_pushlstring(L, <bytes>reply, len(<bytes>reply))
    elif kind is int or kind is bool:
        lua_pushnumber(L, reply)
    elif reply is None or reply is NULL_ARRAY:
        if resp3:
            lua_pushnil(L)
        else:
            lua_pushboolean(L, 0)
    elif (kind is float or kind is Decimal) and not resp3:
        push_reply(L, number_text(reply) if kind is float else bytes(reply), resp3)
    elif kind is float or kind is Decimal:
        lua_createtable(L, 0, 1)
        lua_pushnumber(L, float(reply))
        lua_setfield(L, -2, "double")
    elif kind is str or isinstance(reply, CommandError):
        text = str(reply).encode("latin-1", "replace")
        lua_createtable(L, 0, 1)
        lua_pushlstring(L, text, len(text))
        lua_setfield(L, -2, <const char*>"ok" if kind is str else <const char*>"err")
    elif resp3 and (kind is dict or kind is Members):
        lua_createtable(L, 0, 1)        # the wrapper, and the table in its field `map` or `set`
        lua_createtable(L, 0, 0)
        for key in reply:
            push_reply(L, key, resp3)
            if kind is dict:
                push_reply(L, reply[key], resp3)
            else:
                lua_pushboolean(L, 1)
            lua_rawset(L, -3)
        lua_setfield(L, -2, <const char*>"map" if kind is dict else <const char*>"set")
    else:                               # an array, or in RESP2 a map as its keys and values in turn
        items = [item for pair in reply.items() for item in pair] if kind is dict else reply
        lua_createtable(L, len(items), 0)
        for item in items:
            push_reply(L, item, resp3)
            index += 1
            lua_rawseti(L, -2, index)
    return 0


cdef int check_limits(void* host) noexcept:
    """Return True if the script must stop. The C code calls this regularly, and no exception may pass through it."""
    cdef LuaState state = <LuaState>host
    try:
        state.check_time()
    except BaseException as error:      # `run` raises it when Lua has returned
        state.failure = error
        return True
    return False


cdef int serve_call(void* host, lua_State* L, int kind) noexcept:
    """Run a function of the table `redis` on the arguments on the stack, and replace them by its reply."""
    cdef LuaState state = <LuaState>host
    try:
        reply = state.answer(kind)
        if isinstance(reply, LimitError):
            raise reply
        lua_settop(L, 0)
        push_reply(L, reply, state.call.protocol == 3)
        return RAISE_REPLY if kind != PCALL and isinstance(reply, CommandError) else RETURN_REPLY
    except BaseException as error:      # `run` raises it when Lua has returned
        state.failure = error
        return STOP_SCRIPT


@cython.final
cdef class Script:
    """A script. Lua compiles `code`, which is `source` without a shebang.

    `slow` says that its last run was too long for the event loop. On a cluster, `generation` is the generation of
    SCRIPT FLUSH in which this gateway has seen it stored."""

    cdef readonly bytes digest, source
    cdef bytes code
    cdef bint only_reads, slow
    cdef public bytes generation

    def __cinit__(self, bytes digest not None, bytes source not None):
        cdef bytes shebang = source.partition(b"\n")[0] if source.startswith(b"#!lua") else b""
        self.digest = digest
        self.source = source
        self.code = source[len(shebang):]       # the line break stays, so that errors name the right lines
        self.only_reads = b"no-writes" in shebang


@cython.final
cdef class Scripts:
    """The scripts that a gateway has in memory, and its interpreters. The least recently used script is forgotten first."""

    cdef dict by_digest, by_source      # `by_digest` is in the order of last use
    cdef readonly list idle, running    # the interpreters

    def __cinit__(self):
        self.by_digest = {}
        self.by_source = {}
        self.idle = []
        self.running = []

    def __len__(self):
        return len(self.by_digest)

    def get(self, bytes digest not None):
        return self.by_digest.get(digest)

    cpdef remember(self, Script script):
        """Add a script, or note that it was used."""
        cdef Script oldest
        previous = self.by_digest.pop(script.digest, None)      # inserting it again moves it to the end
        if previous is not script:
            self.by_source[script.source] = script
        self.by_digest[script.digest] = script
        if len(self.by_digest) > SCRIPTS_MAX:
            oldest = self.by_digest.pop(next(iter(self.by_digest)))
            del self.by_source[oldest.source]

    def clear(self):
        self.by_digest = {}
        self.by_source = {}

    cpdef run(self, LuaState interpreter, Executor call, Script script, tuple keys, tuple arguments, bint read_only):
        """Run a script on an interpreter that the caller has taken, and make that idle afterwards."""
        self.running.append(interpreter)
        try:
            return interpreter.run(call, script, keys, arguments, read_only or script.only_reads)
        finally:
            self.running.remove(interpreter)
            self.idle.append(interpreter)


cdef object run_known(Executor call, bytes text, bytes numkeys, tuple words, bint by_digest):
    """Run a script that a directory's gateway has in memory. Return NotImplemented in all other cases."""
    if call.state.has_peers:            # another gateway may have flushed the scripts
        return NotImplemented
    cdef Scripts scripts = call.state.scripts
    cdef dict known = scripts.by_digest if by_digest else scripts.by_source
    cdef Script script = known.get(text)
    if script is None or not scripts.idle:
        return NotImplemented
    cdef int64_t key_count = 0
    if not read_integer(numkeys, len(numkeys), &key_count) or not 0 <= key_count <= len(words):
        return NotImplemented           # the Python function reports the error
    scripts.remember(script)
    return scripts.run(scripts.idle.pop(), call, script, words[:key_count], words[key_count:], read_only=False)


def eval_shortcut(Executor call not None, bytes source not None, bytes keys not None, *words):
    return run_known(call, source, keys, words, by_digest=False)


def evalsha_shortcut(Executor call not None, bytes digest not None, bytes keys not None, *words):
    return run_known(call, digest, keys, words, by_digest=True)


cdef class LuaState:
    """One interpreter, for one thread at a time. `library` is the path of a shared library that exports Lua 5.1.

    A subclass provides two methods. `check_time()` is called every few milliseconds, and stops the script by raising.
    `call_other(kind, words)` returns the reply for `redis.sha1hex`, `redis.log` and commands that are invalid or refused.
    `killed`, `is_slow` and `began_s` are for `check_time`, and are reset before each script."""

    cdef Sandbox sandbox
    cdef readonly Executor call
    cdef public bint killed, is_slow
    cdef public double began_s
    cdef dict handles                   # of the compiled scripts in Lua's registry, by digest
    cdef object failure                 # the exception that a callback has met, until Lua has returned
    cdef bint read_only
    cdef int64_t reply_bytes_left

    def __init__(self, library, bytes setup not None, size_t memory_bytes_max):
        cdef bytes path = os.fsencode(library)
        cdef const char* missing = load_lua(path)
        if missing != NULL:
            raise OSError(f"the Lua library lacks {os.fsdecode(missing)}")
        self.handles = {}
        self.sandbox.limit = memory_bytes_max
        self.sandbox.host = <void*>self
        self.sandbox.check = check_limits
        self.sandbox.call = serve_call
        cdef lua_State* L = lua_newstate(allocate, &self.sandbox)
        if L == NULL:
            raise MemoryError()
        self.sandbox.L = L
        luaL_openlibs(L)

        # Push HANDLER. The setup script takes the table of C functions, and returns GLOBALS and READ_ONLY_GLOBALS.
        lua_pushcclosure(L, note_error_line, 0)
        luaL_loadbuffer(L, setup, len(setup), "=sandbox")
        push_library(L)
        if lua_pcall(L, 1, 2, 0):       # one argument, two results, and no error handler
            raise OSError(f"the Lua sandbox could not be set up: {line_at(L, -1)}")

    def __dealloc__(self):
        cdef lua_State* L = self.sandbox.L
        if L != NULL:
            lua_close(L)
        free(self.sandbox.text)

    @property
    def used_bytes(self):
        return self.sandbox.used

    cpdef int compile(self, Script script) except? -1:
        """Compile a script unless that was done before, and return its handle. Raise CommandError for a syntax error."""
        cdef lua_State* L = self.sandbox.L
        cdef bytes source = script.code
        handle = self.handles.get(script.digest)
        if handle is not None:
            return handle

        # Compiled scripts count towards the memory limit. If they take much of it, all are dropped and compiled again on demand.
        if len(self.handles) >= SCRIPTS_MAX or self.sandbox.used > self.sandbox.limit // 4:
            for handle in self.handles.values():
                luaL_unref(L, LUA_REGISTRYINDEX, handle)
            self.handles.clear()

        if source.startswith(b"\x1b"):  # bytecode is not checked by Lua
            raise CommandError("ERR Error compiling script (new function): user_script:1: unexpected symbol")
        begin_script(&self.sandbox)
        self.sandbox.enforcing = True
        cdef int status = luaL_loadbuffer(L, source, len(source), "@user_script")
        self.sandbox.enforcing = False
        if status:
            message = line_at(L, -1)
            lua_settop(L, READ_ONLY_GLOBALS)
            raise CommandError(f"ERR Error compiling script (new function): {message}")
        lua_pushvalue(L, READ_ONLY_GLOBALS)
        lua_setfenv(L, -2)              # the new function gets that table as its globals
        handle = self.handles[script.digest] = luaL_ref(L, LUA_REGISTRYINDEX)
        return handle

    cdef object run(self, Executor call, Script script, tuple keys, tuple arguments, bint read_only):
        """Run a script and return its reply, which may be an error."""
        if script.slow and not call.on_thread:
            raise NeedsThread
        self.killed = self.is_slow = False
        self.began_s = 0
        cdef lua_State* L = self.sandbox.L
        cdef int handle = self.compile(script)
        cdef int status

        # 1. A script's commands answer in RESP2 and never block. SELECT and `redis.setresp` last only until its end.
        cdef int protocol = call.protocol, db = call.db
        cdef bint may_block = call.may_block
        call.protocol = 2
        call.may_block = False
        self.call = call
        self.read_only = read_only
        self.reply_bytes_left = REPLY_BYTES_MAX
        begin_script(&self.sandbox)
        try:
            # 2. Run it. Only there may an allocation be refused, because only `lua_pcall` catches that error.
            push_reply(L, keys, resp3=False)
            lua_setfield(L, GLOBALS, "KEYS")
            push_reply(L, arguments, resp3=False)
            lua_setfield(L, GLOBALS, "ARGV")
            lua_rawgeti(L, LUA_REGISTRYINDEX, handle)
            self.sandbox.enforcing = True
            status = lua_pcall(L, 0, 1, HANDLER)        # no arguments, and one result
            self.sandbox.enforcing = False

            # 3. Convert its result.
            if self.failure is not None:
                raise self.failure
            if self.sandbox.stopped or status == LUA_ERRMEM:
                raise LimitError("ERR the script took too much memory, and was undone")
            if not status:
                return self.reply_on_top(depth=0)
            place = f"script: {script.digest.decode()}, on @user_script:{self.sandbox.error_line}."
            return CommandError(f"{self.error_on_top()} {place}")
        finally:
            # 4. Leave nothing behind for the next script.
            call.protocol = protocol
            call.may_block = may_block
            call.use(db)
            self.call = self.failure = None
            lua_settop(L, READ_ONLY_GLOBALS)
            lua_pushnil(L)
            lua_setfield(L, GLOBALS, "KEYS")
            lua_pushnil(L)
            lua_setfield(L, GLOBALS, "ARGV")
            end_script(&self.sandbox)
            script.slow = self.is_slow and not call.lacks_rows()        # a dry run that lacks rows proves nothing

    cdef object answer(self, int kind):
        """Return the reply of a function of the table `redis`, whose arguments are on the stack."""
        cdef lua_State* L = self.sandbox.L
        cdef bint is_command = kind == CALL or kind == PCALL
        cdef list words = []
        cdef int at
        for at in range(1, lua_gettop(L) + 1):
            if lua_type(L, at) == LUA_TSTRING:
                words.append(string_at(L, at))
            elif lua_type(L, at) == LUA_TNUMBER:
                words.append(number_text(lua_tonumber(L, at)) if is_command else string_at(L, at))
            elif is_command:
                return CommandError("ERR Lua redis lib command arguments must be strings or integers")
            else:
                words.append(b"")

        if kind == SETRESP:
            if words not in ([b"2"], [b"3"]):
                return CommandError("ERR RESP version must be 2 or 3.")
            self.call.protocol = int(words[0])
            return None
        cdef CommandCore command = find_command(words) if is_command and words else None
        if command is None or not command.scriptable:
            return self.call_other(kind, words)
        if self.read_only and command.writes:
            return CommandError("ERR Write commands are not allowed from read-only scripts.")
        return self.call.execute(command, words)

    cdef str error_on_top(self):
        """Return the text of the error reply for the value that a script has raised."""
        cdef lua_State* L = self.sandbox.L
        cdef int kind = lua_type(L, -1)
        if kind == LUA_TTABLE:
            return line_at(L, -1) if push_field(L, "err", LUA_TSTRING) else "ERR unknown error"
        if kind == LUA_TSTRING or kind == LUA_TNUMBER:
            return "ERR " + line_at(L, -1)
        return "ERR " + lua_typename(L, kind).decode()

    cdef object reply_on_top(self, int depth):
        """Convert the value on top of the stack, and pop it."""
        cdef lua_State* L = self.sandbox.L
        cdef int top = lua_gettop(L), kind = lua_type(L, top)
        cdef double number
        self.reply_bytes_left -= ITEM_BYTES
        if depth > DEPTH_MAX or self.reply_bytes_left < 0 or not lua_checkstack(L, SLOTS_PER_LEVEL):
            raise LimitError("ERR the script's reply is too large or nested too deeply, and the script was undone")
        if kind == LUA_TSTRING:
            reply = string_at(L, top)
            self.reply_bytes_left -= len(reply)
        elif kind == LUA_TNUMBER:
            number = lua_tonumber(L, top)
            # Redis casts the number, which on x86 gives the lowest integer for one that does not fit.
            reply = <int64_t>number if -INT64_END <= number < INT64_END else <int64_t>INT64_MIN
        elif kind == LUA_TBOOLEAN and lua_toboolean(L, top):
            reply = 1
        elif kind == LUA_TBOOLEAN:
            reply = 0 if self.call.protocol == 3 else None
        else:
            reply = self.table_reply(depth + 1) if kind == LUA_TTABLE else None
        lua_settop(L, top - 1)
        return reply

    cdef object table_reply(self, int depth):
        """Convert the table on top of the stack. The caller pops it, and whatever this leaves above it."""
        cdef lua_State* L = self.sandbox.L
        cdef list items = []
        if push_field(L, "err", LUA_TSTRING):
            return CommandError(line_at(L, -1))
        if push_field(L, "ok", LUA_TSTRING):
            return line_at(L, -1)
        if push_field(L, "double", LUA_TNUMBER):
            return lua_tonumber(L, -1)
        if push_field(L, "big_number", LUA_TSTRING):
            return BigNumber(string_at(L, -1))
        if push_field(L, "verbatim_string", LUA_TTABLE):
            return Verbatim(string_at(L, -1)) if push_field(L, "string", LUA_TSTRING) else []

        cdef bint is_map = push_field(L, "map", LUA_TTABLE)
        if not is_map and not push_field(L, "set", LUA_TTABLE):  # it is an array, which ends at its first nil
            while True:
                lua_rawgeti(L, -1, len(items) + 1)
                if lua_type(L, -1) == LUA_TNIL:
                    return items
                items.append(self.reply_on_top(depth))

        # `lua_next` pushes a key and a value, and needs that key again for its next call. So a copy of it is converted.
        lua_pushnil(L)
        while lua_next(L, -2):
            value = self.reply_on_top(depth)
            lua_pushvalue(L, -1)
            items.append((self.reply_on_top(depth), value))
        try:
            return dict(items) if is_map else Members([key for key, _ in items])
        except TypeError:
            raise LimitError("ERR a table cannot be the key of a returned map, and the script was undone") from None
