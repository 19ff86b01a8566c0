# cython: boundscheck=True, wraparound=True
"""Runs commands. Every command that works on data goes through `Executor.execute`, whether it comes from the fast path,
a transaction, a script or a round on a cluster.
"""

from collections import deque

cimport cython
from cpython.object cimport PyObject
from libc.stdint cimport int64_t
from posix.time cimport CLOCK_REALTIME, clock_gettime, timespec

from nokv._ext.base.batch cimport WriteBatch
from nokv._ext.base.cursor cimport KIND_DELETE, KIND_PUT
from nokv._ext.redis.keyspace cimport COMMANDS_MAX, CommandCounts, Keyspace, SharedState
from nokv._ext.redis.parser cimport Parser
from nokv._ext.redis.replies cimport Output
from nokv._ext.redis.rows cimport monotonic_ns
from nokv._ext.redis.step cimport Step
from nokv._ext.sst.residency cimport allow_waits

from nokv._ext.redis.parser import ProtocolError
from nokv._ext.redis.replies import CommandError

cdef extern from "Python.h":
    object PyObject_Vectorcall(object function, PyObject** arguments, size_t count, PyObject* names)

cdef enum:
    ARGUMENTS_ON_STACK = 32
    SPELLINGS_MAX = 4096
    OUTPUT_BYTES_MAX = 65536
    FEW_ROWS = 16
    LONG_COMMAND_WORDS_MAX = 1024       # the time of a larger request follows from its size, so it stays on the event loop
    ROW_BYTES = 64                      # what a row takes in the memtable beside its key and value

cdef int64_t TURN_NS = 2000000
cdef int64_t BATCH_BYTES_MAX = 262144
cdef Py_ssize_t BATCH_REQUESTS_MAX = 64
cdef Py_ssize_t FEW_ROWS_REQUESTS_MAX = 1024    # requests that rewrite the same few rows gain from a longer batch
_KNOBS = {
    "TURN_NS": <size_t>&TURN_NS,
    "BATCH_BYTES_MAX": <size_t>&BATCH_BYTES_MAX,
    "BATCH_REQUESTS_MAX": <size_t>&BATCH_REQUESTS_MAX,
    "FEW_ROWS_REQUESTS_MAX": <size_t>&FEW_ROWS_REQUESTS_MAX,
}

OUTPUT_BYTES_LIMIT = OUTPUT_BYTES_MAX
COMMANDS = {}
PAUSE = []
cdef dict spellings = {}                # command names as clients have written them
cdef object error_type = CommandError
cdef int64_t finished_ns = 0            # when the last command ended; it saves the fast path a look at the clock


class NeedsThread(Exception):
    """A script runs too long for the event loop. Its job is discarded and runs again on a thread."""


cdef class CommandCore:
    """The attributes of a command that dispatch needs. `nokv.redis.core.table.Command` describes them."""


cpdef CommandCore find_command(list words):
    """Return the command of a request, or None if it is unknown or has the wrong number of arguments."""
    cdef CommandCore command = spellings.get(words[0])
    cdef Py_ssize_t count = len(words)
    if command is None:
        if (command := COMMANDS.get(words[0].lower())) is None:
            return None
        if len(spellings) < SPELLINGS_MAX:
            spellings[words[0]] = command
    if command.subcommands and count > 1 and (command := command.subcommands.get(words[1].lower())) is None:
        return None
    return command if count == command.arity or 0 < -command.arity <= count else None


cdef object invoke(object function, object call, list words, Py_ssize_t first):
    cdef PyObject* arguments[ARGUMENTS_ON_STACK]
    cdef Py_ssize_t at, count = len(words) - first
    if count >= ARGUMENTS_ON_STACK:
        return function(call, *words[first:])
    arguments[0] = <PyObject*>call
    for at in range(count):
        word = words[first + at]
        arguments[at + 1] = <PyObject*>word     # `words` keeps it alive
    return PyObject_Vectorcall(function, arguments, count + 1, NULL)


cdef class Executor(Keyspace):
    """A keyspace that runs commands. A subclass provides `lacks_rows()` and `require_version(number)`.

    `slow` collects (request, microseconds, client) of the commands that belong in the slow log. A command
    that is no script raises LongCommand after `loop_ns_max`, unless that is negative."""

    def __init__(self, SharedState state not None, Step step not None):
        Keyspace.__init__(self, state, step)
        self.protocol, self.refusal, self.slow, self.loop_ns_max = 2, state.refusal, [], -1

    def attempt(self, CommandCore command not None, list words not None):
        """Run a command and return its reply, which may be an error. A command that raises one changes nothing."""
        return self.execute(command, words)

    cdef object execute(self, CommandCore command, list words):
        cdef Py_ssize_t writes = len(self.step.undo), changed = len(self.changed)
        cdef Py_ssize_t expired = len(self.expired), messages = len(self.messages)
        cdef tuple spaces = self.spaces
        cdef int db = self.db
        cdef int64_t elapsed_ns, began_ns = monotonic_ns()
        cdef CommandCounts* counts
        cdef Session session
        global finished_ns
        if not self.depth:
            self.changed_before = changed
        # As in Redis, a script that has begun to write may finish.
        if self.refusal is not None and command.grows and changed == self.changed_before:
            self.stats.commands[command.index % COMMANDS_MAX].rejected += 1
            return CommandError(self.refusal)
        self.step.unchecked_rows *= self.depth > 0
        self.step.loop_ns_max = -1 if self.depth or len(words) > LONG_COMMAND_WORDS_MAX else self.loop_ns_max
        if isinstance(self.client, Session):
            session = <Session>self.client
            if session.denied and command.name in session.denied:
                return CommandError(session.denied[command.name])
            if session.tracking is not None and command.reads:
                session.tracking.note_read(command, words)
                self.step.loop_ns_max = -1      # An invalidation must not overtake the reply.
        self.command, self.counts_hits = command, command.reads
        self.depth += 1
        try:
            reply = NotImplemented
            if command.shortcut is not None:
                reply = invoke(command.shortcut, self, words, command.name_words)
            if reply is NotImplemented:
                reply = invoke(command.function, self, words, command.name_words)
        except CommandError as error:
            self.roll_back((writes, changed, expired, messages, spaces, db))
            reply = error.with_traceback(None)
        except Exception:
            if not self.lacks_rows():
                raise
            self.roll_back((writes, changed, expired, messages, spaces, db))
            reply = CommandError("ERR rows are missing")        # never sent: the round runs again when they have arrived
        finally:
            self.depth -= 1
            self.counts_hits, self.step.loop_ns_max = False, -1
        finished_ns = monotonic_ns()
        elapsed_ns = finished_ns - began_ns
        counts = &self.stats.commands[command.index % COMMANDS_MAX]
        counts.calls += not self.was_blocked
        counts.ns += elapsed_ns
        counts.failed += type(reply) is error_type
        if 0 <= self.state.slow_ns <= elapsed_ns and not self.depth:
            self.slow.append((words, elapsed_ns // 1000, self.client))
        return reply

    def savepoint(self):
        return len(self.step.undo), len(self.changed), len(self.expired), len(self.messages), self.spaces, self.db

    def roll_back(self, tuple savepoint not None):
        writes, changed, expired, messages, self.spaces, db = savepoint
        self.step.roll_back(writes)
        del self.changed[changed:], self.expired[expired:], self.messages[messages:]
        self.use(db)

    def stored_writes(self):
        """Return the rows to commit. A value of None deletes its row."""
        if not self.step.has_oversized:
            return self.step.writes
        rows, extended = self.step.stored_writes(self.state.new_id)
        if extended:
            rows.update(self.require_version(2))
        return rows

    def write_to(self, db):
        """Commit the step to a directory, as one record of its log. Return about how much memory that takes."""
        return write_rows(self, db, WriteBatch())


cdef int64_t write_rows(Executor call, object db, WriteBatch batch) except -1:
    """Write the rows of a step, and return about how many bytes they take in the memtable."""
    cdef dict rows = call.stored_writes() if call.step.has_oversized else call.step.writes
    for key, value in rows.items():
        batch.add(KIND_DELETE if value is None else KIND_PUT, 0, key, value)
    if rows:
        db.write(batch)
    return batch.size + ROW_BYTES * len(rows)


cdef int64_t settle_writes(Step step, Py_ssize_t savepoint) except -1:
    """Return about how much the writes since `savepoint` add to the commit. They cannot be rolled back afterwards.

    A row that is written again adds only its growth, and its earlier value is freed."""
    cdef int64_t size = 0
    cdef Py_ssize_t at
    if step.moved_bytes * BATCH_REQUESTS_MAX <= BATCH_BYTES_MAX:        # too little to be worth counting exactly
        return step.moved_bytes
    for at in range(savepoint, len(step.undo), 2):
        key, previous = step.undo[at], step.undo[at + 1]
        size += len(step.writes[key] or b"")
        if type(previous) is bytes:
            size, step.undo[at + 1] = size - len(previous), None
        else:
            size += len(key)
    return max(size, 0)


cdef class Session:
    """The part of a client's connection that the fast path uses.

    `ahead` holds requests that were taken from the parser and have not run yet. They go to the general path. While the
    client is `busy`, its next request waits. `reading` and `writing` are false while that direction of the transport is
    paused, and `ended` means that the client sends nothing more. `denied` has the error for each command that its user
    may not run. `tracking` is None, or is told of each read.

    A subclass provides `handle_input(data)` for input that the fast path does not take, `resume_guarded()`, which goes on
    with the general path and never raises, and `abandon(error)`, which closes the connection."""

    cdef readonly object ahead
    cdef readonly Parser parser
    cdef readonly Output output
    cdef public int db
    cdef public CommandCore last_command
    cdef public FastPath fast_path
    cdef public object transport
    cdef public list queued
    cdef public dict topics, denied
    cdef public object tracking
    cdef public double heard_s
    cdef public bint busy, closing, ended, reading, writing
    cdef bint paused                    # its last turn on the fast path has left input in the parser
    cdef list pending                   # its requests since the first write that is not committed
    cdef size_t output_size             # the size of its output before the first of them
    cdef int first_db

    def __cinit__(self):
        self.parser, self.output, self.ahead, self.topics, self.pending = Parser(), Output(), deque(), {}, []
        self.reading = self.writing = True
        self.denied = {}

    def data_received(self, bytes data not None):
        if not self.closing:
            self.parser.feed(data)
            if self.fast_path is None or not self.fast_path.enlist(self):
                self.handle_input(data)


@cython.final
cdef class FastPath:
    """Serves requests from a directory, without returning to Python between them.

    The requests that arrive in one event-loop iteration, from any client, share one step and one commit. So the head and
    the index of a collection are written once for all of them. Replies are sent only after the commit. If it fails, they
    are taken back, and the general path runs the requests one by one.

    `observer` is the gateway. Its methods `committed(call)` and `answered(call)` are called only if `room_bytes` is used
    up, or if a command has messages, was slow, or has changed keys while `watchers` or `blocked` is not empty. Such a
    command is committed at once, because a blocked client must be served before the next one runs."""

    cdef Executor call
    cdef object db, observer
    cdef WriteBatch batch
    cdef dict watchers, blocked
    cdef public bint reports_changes    # treat every change as if `watchers` were not empty
    cdef list ready                     # the clients that wait for `serve_ready`
    cdef list uncommitted               # the clients with pending requests
    cdef int64_t pending_count, pending_bytes, served_count

    def __cinit__(self, Executor call not None, db, observer, dict watchers not None, dict blocked not None):
        self.call, self.db, self.observer, self.watchers, self.blocked = call, db, observer, watchers, blocked
        self.batch, self.ready, self.uncommitted = WriteBatch(), [], []

    def serve(self, Session client not None):
        """Answer the requests of one client, and return the first one that the caller must run instead.

        Return None if no complete request is left, PAUSE if the caller should come back later, and a ProtocolError
        for invalid input. An exception means that requests were stored without replies: the connection must be closed."""
        try:
            self.take_turn(client)
        finally:
            self.commit()
        return client.ahead.popleft() if client.ahead else PAUSE if client.paused else None

    cdef bint enlist(self, Session client) except -1:
        """Leave the client's new input to `serve_ready`. Return False if it needs the general path."""
        if client.busy or not client.writing or not client.parser.logged_in:
            return False
        if client.queued is not None or client.topics or client.ahead:
            return False
        if not self.ready:
            self.observer.schedule_fast_path()
        client.busy = True
        self.ready.append(client)
        return True

    def serve_ready(self):
        """Serve the enlisted clients in groups, and send the replies of each group after its commit."""
        cdef list ready = self.ready
        cdef Py_ssize_t first, at = 0
        cdef Session client
        cdef bint must_wait
        self.ready = []
        while at < len(ready):
            first, self.served_count, must_wait = at, 0, self.observer.directory.slow_job is not None
            try:
                try:
                    while at < len(ready) and self.served_count < BATCH_REQUESTS_MAX:
                        client = ready[at]
                        at += 1
                        client.paused = must_wait or client.closing
                        if not client.paused:
                            self.take_turn(client)
                finally:
                    self.commit()
            except Exception as error:  # the outermost loop of these clients
                for client in ready[first:at]:
                    client.abandon(error)
            self.send_replies(ready[first:at])

    cdef int send_replies(self, list clients) except -1:
        cdef double now_s = self.observer.now_s
        cdef bint syncs_first = self.observer.syncs_first
        cdef Session client
        for client in clients:
            client.heard_s = now_s
            if not (syncs_first or client.paused or client.ahead or client.closing or client.ended) and client.reading:
                try:
                    client.busy = False
                    if client.output.buffer.size and not client.transport.is_closing():
                        client.transport.write(client.output.take())
                    continue
                except Exception as error:      # the outermost loop of this client
                    client.abandon(error)
            client.resume_guarded()
        return 0

    cdef int take_turn(self, Session client) except -1:
        try:
            left = self.run_requests(client)
        except ProtocolError as error:
            left = error
        finally:
            self.call.client = None
        client.paused = left is PAUSE
        if left is not None and not client.paused:
            client.ahead.append(left)
        return 0

    cdef object run_requests(self, Session client):
        cdef Executor call = self.call
        cdef SharedState state = call.state
        cdef CommandCore command
        cdef list words
        cdef timespec wall
        cdef int64_t began_ns = monotonic_ns(), now_ns = began_ns
        clock_gettime(CLOCK_REALTIME, &wall)
        cdef int64_t wall_offset_ns = <int64_t>wall.tv_sec * 1000000000 + wall.tv_nsec - began_ns
        call.client, call.protocol = client, client.output.protocol
        while (words := client.parser.take()) is not None:
            command = find_command(words)
            if command is None or not command.direct or (state.throttled and command.writes):
                return words
            client.last_command = command
            self.served_count += 1
            if not self.pending_count:
                call.spaces, call.events, call.refusal, call.stats = state.spaces, state.events, state.refusal, state.stats
            if not client.pending:
                client.output_size, client.first_db = client.output.buffer.size, client.db
            call.use(client.db)
            call.step.set_time((wall_offset_ns + now_ns) // 1000, now_ns)
            if not self.run_request(client, command, words):
                return words
            if self.needs_commit() and not self.commit():
                return PAUSE
            now_ns = max(now_ns, finished_ns)
            if now_ns - began_ns > TURN_NS or client.output.buffer.size > OUTPUT_BYTES_MAX:
                return None if client.parser.at == client.parser.buffer.size else PAUSE
        return None

    cdef bint run_request(self, Session client, CommandCore command, list words) except -1:
        """Return False, with nothing changed, to leave the request to the general path."""
        cdef Executor call = self.call
        cdef Py_ssize_t writes = len(call.step.undo), changed = len(call.changed)
        cdef tuple spaces = call.spaces
        cdef bint could_wait = allow_waits(False)
        call.step.moved_bytes = 0
        try:
            reply = call.execute(command, words)
        except Exception:               # the general path runs it again, and loads its rows, moves it to a thread or reports it
            call.roll_back((writes, changed, 0, 0, spaces, client.db))
            return False
        finally:
            allow_waits(could_wait)
        if type(reply) is error_type:
            self.observer.count_error(reply)
        client.output.add(reply)
        client.db = call.db
        if call.step.undo or call.messages or call.slow:
            if not client.pending:
                self.uncommitted.append(client)
            client.pending.append(words)
            self.pending_count += 1
            self.pending_bytes += settle_writes(call.step, writes)
        return True

    cdef bint is_observed(self) except -1:
        cdef Executor call = self.call
        if call.messages or call.slow or call.expired:
            return True
        return len(call.changed) > 0 and len(self.watchers) + len(self.blocked) + self.reports_changes > 0

    cdef bint needs_commit(self) except -1:
        if not self.pending_count:
            return False
        if self.pending_count >= (BATCH_REQUESTS_MAX if len(self.call.step.writes) > FEW_ROWS else FEW_ROWS_REQUESTS_MAX):
            return True
        if self.pending_bytes > min(<int64_t>BATCH_BYTES_MAX, self.call.state.room_bytes):
            return True
        return self.call.refusal is not None or self.is_observed()

    cdef bint commit(self) except -1:
        """Return False if the commit has failed, and its requests were left to the general path."""
        cdef Executor call = self.call
        cdef Session client
        if not self.pending_count:
            return True
        sequence = self.db.sequence
        try:
            try:
                call.state.room_bytes -= write_rows(call, self.db, self.batch)
            except Exception:
                for client in self.uncommitted:
                    client.output.buffer.size, client.db = client.output_size, client.first_db
                if self.db.sequence != sequence:        # they are stored, so they must not run again
                    raise
                for client in self.uncommitted:
                    client.ahead.extendleft(reversed(client.pending))
                return False
            call.state.spaces = call.spaces
            if call.state.room_bytes < 0 or self.is_observed():
                self.observer.committed(call)
                self.observer.answered(call)
            else:
                call.state.changes += len(call.changed)
            return True
        finally:
            if self.batch.size > BATCH_BYTES_MAX:
                self.batch = WriteBatch()               # `clear` would keep its large buffer
            else:
                self.batch.clear()
            call.step.clear()
            self.pending_count = self.pending_bytes = 0
            for client in self.uncommitted:
                del client.pending[:]
            del self.uncommitted[:], call.changed[:]
            if call.expired or call.messages or call.slow:
                del call.expired[:], call.messages[:], call.slow[:]
