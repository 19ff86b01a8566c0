# cython: boundscheck=True, wraparound=True
"""Runs commands. Every command that works on data goes through `Executor.execute`, whether it comes from the fast path,
a transaction, a script or a round on a cluster.

    Executor    runs one command against a unit, which buffers the writes, and undoes a command that fails
    Session     the state of one connection that the fast path needs
    FastPath    takes requests from sessions, runs them on one executor, commits them together, and sends the replies

The fast path serves only the common case over a directory. It leaves every other request to the *general path*, which
is the Python code in nokv/gateways/redis/server/connection.py.
"""

from collections import deque

cimport cython
from cpython.object cimport PyObject
from libc.stdint cimport int64_t
from posix.time cimport CLOCK_REALTIME, clock_gettime, timespec

from nokv._ext.base.batch cimport WriteBatch
from nokv._ext.base.cursor cimport KIND_DELETE, KIND_PUT
from nokv._ext.redis.keyspace cimport Keyspace
from nokv._ext.redis.parser cimport Parser
from nokv._ext.redis.replies cimport Output
from nokv._ext.redis.rows cimport monotonic_ns
from nokv._ext.redis.state cimport COMMANDS_MAX, CommandCounts, SharedState
from nokv._ext.redis.unit cimport UnitOfWork
from nokv._ext.sst.residency cimport allow_waits

from nokv._ext.redis.parser import ProtocolError
from nokv._ext.redis.replies import CommandError

cdef extern from "Python.h":
    object PyObject_Vectorcall(object function, PyObject** arguments, size_t count, PyObject* names)

cdef enum:
    ARGUMENTS_ON_STACK = 32
    SPELLINGS_MAX = 4096                # further spellings of command names are converted to lower case each time
    OVERSIZED_ROWS_VERSION = 2          # the format version that has rows with long keys or values in parts
    OUTPUT_BYTES_MAX = 65536            # a client's turn ends when its unsent replies exceed this
    FEW_ROWS = 16                       # a batch with at most this many rows may take FEW_ROWS_REQUESTS_MAX requests
    NO_LIMIT = -1                       # as a value of `loop_ns_max`
    LONG_COMMAND_WORDS_MAX = 1024       # the time of a larger request follows from its size, so it stays on the event loop
    ROW_BYTES = 64                      # what a row takes in the memtable beside its key and value

cdef int64_t TURN_NS = 2000000                  # after this time, the next client gets its turn
cdef int64_t BATCH_BYTES_MAX = 262144           # the pending requests are committed at this size, or at this number:
cdef Py_ssize_t BATCH_REQUESTS_MAX = 64
cdef Py_ssize_t FEW_ROWS_REQUESTS_MAX = 1024    # requests that rewrite the same few rows gain from a longer batch
_KNOBS = {
    "TURN_NS": <size_t>&TURN_NS,
    "BATCH_BYTES_MAX": <size_t>&BATCH_BYTES_MAX,
    "BATCH_REQUESTS_MAX": <size_t>&BATCH_REQUESTS_MAX,
    "FEW_ROWS_REQUESTS_MAX": <size_t>&FEW_ROWS_REQUESTS_MAX,
}

OUTPUT_BYTES_LIMIT = OUTPUT_BYTES_MAX
COMMANDS = {}                           # by lower-case name; nokv/gateways/redis/core/table.py fills it
PAUSE = []                              # a marker, compared by identity: the client has more input, but its turn is over
cdef dict spellings = {}                # command names as clients have written them
cdef object error_type = CommandError
cdef int64_t finished_ns = 0            # when the last command ended; it saves the fast path a look at the clock


class NeedsThread(Exception):
    """A script runs too long for the event loop. Its job is discarded and runs again on a thread."""


cdef class CommandCore:
    """The attributes of a command that dispatch needs. `nokv.gateways.redis.core.table.Command` describes them."""


cpdef CommandCore find_command(list words):
    """Return the command of a request, or None if it is unknown or has the wrong number of arguments."""
    cdef CommandCore command = spellings.get(words[0])
    cdef Py_ssize_t count = len(words)
    if command is None:
        command = COMMANDS.get(words[0].lower())
        if command is None:
            return None
        if len(spellings) < SPELLINGS_MAX:
            spellings[words[0]] = command
    if command.subcommands and count > 1:
        command = command.subcommands.get(words[1].lower())
        if command is None:
            return None
    if command.arity < 0:               # as in Redis, a negative arity is the minimum number of words
        return command if count >= -command.arity else None
    return command if count == command.arity else None


cdef object invoke(object function, object call, list words, Py_ssize_t first):
    """Return `function(call, *words[first:])`, without building a tuple if there are few arguments."""
    cdef PyObject* arguments[ARGUMENTS_ON_STACK]
    cdef Py_ssize_t at, count = len(words) - first
    if count >= ARGUMENTS_ON_STACK:
        return function(call, *words[first:])
    arguments[0] = <PyObject*>call
    for at in range(count):
        word = words[first + at]
        arguments[at + 1] = <PyObject*>word     # `words` keeps it alive
    return PyObject_Vectorcall(function, arguments, count + 1, NULL)


cdef struct Savepoint:
    # The lengths of an executor's lists at one moment, and its selected database.
    Py_ssize_t writes
    Py_ssize_t changed
    Py_ssize_t expired
    Py_ssize_t messages
    int db


cdef inline Savepoint savepoint_of(Executor call) except *:
    cdef Savepoint point
    point.writes = len(call.unit.undo)
    point.changed = len(call.changed)
    point.expired = len(call.expired)
    point.messages = len(call.messages)
    point.db = call.db
    return point


cdef int roll_back_to(Executor call, Savepoint point, tuple spaces) except -1:
    """Undo everything since `point`. `spaces` is the value that `call.spaces` had then, which a struct cannot hold."""
    call.spaces = spaces
    call.unit.roll_back(point.writes)
    del call.changed[point.changed:]
    del call.expired[point.expired:]
    del call.messages[point.messages:]
    call.use(point.db)
    return 0


cdef inline int record_stats(Executor call, CommandCore command, list words, object reply, int64_t elapsed_ns) except -1:
    """Count a command that has run, and note it for the slow log if it took long."""
    cdef CommandCounts* counts = &call.stats.commands[command.index % COMMANDS_MAX]
    if not call.was_blocked:            # a blocked command was counted when it first ran
        counts.calls += 1
    counts.ns += elapsed_ns
    if type(reply) is error_type:
        counts.failed += 1
    if 0 <= call.state.slow_ns <= elapsed_ns and not call.depth:
        call.slow.append((words, elapsed_ns // 1000, call.client))
    return 0


cdef class Executor(Keyspace):
    """A keyspace that runs commands. A subclass provides `lacks_rows()` and `require_version(number)`.

    `slow` collects (request, microseconds, client) of the commands that belong in the slow log. A command
    that is no script raises LongCommand after `loop_ns_max`, unless that is negative. `depth` is the number of
    commands that are running, so it is above 0 when a script calls a command."""

    def __init__(self, SharedState state not None, UnitOfWork unit not None):
        Keyspace.__init__(self, state, unit)
        self.protocol = 2
        self.refusal = state.refusal
        self.slow = []
        self.loop_ns_max = NO_LIMIT

    def attempt(self, CommandCore command not None, list words not None):
        """Run a command and return its reply, which may be an error. A command that raises one changes nothing."""
        return self.execute(command, words)

    cdef object execute(self, CommandCore command, list words):
        """Run a command as `attempt` does. A script's commands come here while the script's own call is on the stack."""
        cdef Savepoint before = savepoint_of(self)
        cdef tuple spaces_before = self.spaces
        cdef bint is_nested = self.depth > 0
        cdef int64_t began_ns = monotonic_ns()
        cdef Session session
        global finished_ns

        # 1. Refuse a command that needs more memory while writes are refused. As in Redis, a script that has begun to write
        # may finish.
        if not is_nested:
            self.changed_before = before.changed
        if self.refusal is not None and command.grows and before.changed == self.changed_before:
            self.stats.commands[command.index % COMMANDS_MAX].rejected += 1
            return CommandError(self.refusal)

        # 2. Set its time limit, and apply the client's permissions and tracking.
        if not is_nested:
            self.unit.unchecked_rows = 0
        if is_nested or len(words) > LONG_COMMAND_WORDS_MAX:
            self.unit.loop_ns_max = NO_LIMIT
        else:
            self.unit.loop_ns_max = self.loop_ns_max
        if isinstance(self.client, Session):
            session = <Session>self.client
            if session.denied and command.name in session.denied:
                return CommandError(session.denied[command.name])
            if session.tracking is not None and command.reads:
                session.tracking.note_read(command, words)
                self.unit.loop_ns_max = NO_LIMIT        # An invalidation must not overtake the reply.

        # 3. Run it. A compiled shortcut returns NotImplemented for the cases that it leaves to the Python function.
        self.command = command
        self.counts_hits = command.reads
        self.depth += 1
        try:
            reply = NotImplemented
            if command.shortcut is not None:
                reply = invoke(command.shortcut, self, words, command.name_words)
            if reply is NotImplemented:
                reply = invoke(command.function, self, words, command.name_words)
        except CommandError as error:
            roll_back_to(self, before, spaces_before)
            reply = error.with_traceback(None)
        except Exception:
            if not self.lacks_rows():
                raise
            roll_back_to(self, before, spaces_before)
            reply = CommandError("ERR rows are missing")        # never sent: the round runs again when they have arrived
        finally:
            self.depth -= 1
            self.counts_hits = False
            self.unit.loop_ns_max = NO_LIMIT

        # 4. Count it.
        finished_ns = monotonic_ns()
        record_stats(self, command, words, reply, finished_ns - began_ns)
        return reply

    def savepoint(self):
        """Return an opaque value with which `roll_back` undoes everything that happens from now on."""
        return savepoint_of(self), self.spaces

    def roll_back(self, tuple savepoint not None):
        point, spaces = savepoint
        roll_back_to(self, point, spaces)

    def stored_writes(self):
        """Return the rows to commit. A value of None deletes its row."""
        if not self.unit.has_oversized:
            return self.unit.writes
        rows, extended = self.unit.stored_writes(self.state.new_id)
        if extended:
            rows.update(self.require_version(OVERSIZED_ROWS_VERSION))
        return rows

    def write_to(self, db):
        """Commit the unit to a directory, as one record of its log. Return about how much memory that takes."""
        return write_rows(self, db, WriteBatch())


cdef int64_t write_rows(Executor call, object db, WriteBatch batch) except -1:
    """Write the rows of a unit, and return about how many bytes they take in the memtable."""
    cdef dict rows = call.stored_writes() if call.unit.has_oversized else call.unit.writes
    for key, value in rows.items():
        batch.add(KIND_DELETE if value is None else KIND_PUT, 0, key, value)
    if rows:
        db.write(batch)
    return batch.size + ROW_BYTES * len(rows)


cdef int64_t settle_writes(UnitOfWork unit, Py_ssize_t savepoint) except -1:
    """Return about how much the writes since `savepoint` add to the commit. They cannot be rolled back afterwards.

    A row that is written again adds only its growth, and its earlier value is freed."""
    cdef int64_t size = 0
    cdef Py_ssize_t at
    if unit.moved_bytes * BATCH_REQUESTS_MAX <= BATCH_BYTES_MAX:        # too little to be worth counting exactly
        return unit.moved_bytes
    for at in range(savepoint, len(unit.undo), 2):      # for each write, `undo` has its key and the unit's earlier value
        key = unit.undo[at]
        previous = unit.undo[at + 1]
        size += len(unit.writes[key] or b"")
        if type(previous) is bytes:
            size -= len(previous)
            unit.undo[at + 1] = None
        else:                           # the unit had no value for this row yet
            size += len(key)
    return max(size, 0)


cdef inline int64_t wall_clock_ns() noexcept:
    cdef timespec wall
    clock_gettime(CLOCK_REALTIME, &wall)
    return <int64_t>wall.tv_sec * 1000000000 + wall.tv_nsec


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
    cdef size_t output_size_before      # the size of its output before the first pending request
    cdef int db_before                  # its selected database at that moment

    def __cinit__(self):
        self.parser = Parser()
        self.output = Output()
        self.ahead = deque()
        self.topics = {}
        self.denied = {}
        self.pending = []
        self.reading = True
        self.writing = True

    def data_received(self, bytes data not None):
        if not self.closing:
            self.parser.feed(data)
            if self.fast_path is None or not self.fast_path.enlist(self):
                self.handle_input(data)


@cython.final
cdef class FastPath:
    """Serves requests from a directory, without returning to Python between them.

    The requests that arrive in one event-loop iteration, from any client, share one unit and one commit. So the head and
    the index of a collection are written once for all of them. Replies are sent only after the commit. If it fails, they
    are taken back, and the general path runs the requests one by one.

    `observer` is the gateway. Its methods `committed(call)` and `answered(call)` are called only if `room_bytes` is used
    up, or if a command has messages, was slow, or has changed keys while `watchers` or `blocked` is not empty. Such a
    command is committed at once, because a blocked client must be served before the next one runs.

    A request is *pending* from when it has run until its commit, if the unit holds anything to commit by then. Even a read is,
    because it may have seen an uncommitted write. These invariants hold, and assertions check them:

    - `uncommitted` has exactly the clients with pending requests, and `pending_count` is the number of these requests.
    - No request is pending when replies are sent."""

    cdef Executor call
    cdef object db, observer
    cdef WriteBatch batch
    cdef dict watchers, blocked
    cdef public bint reports_changes    # treat every change as if `watchers` were not empty
    cdef list ready                     # the clients that wait for `serve_ready`
    cdef list uncommitted               # the clients with pending requests
    cdef int64_t pending_count
    cdef int64_t pending_bytes          # about how much the pending requests add to the commit
    cdef int64_t served_count           # the requests that have run for the current group of `serve_ready`

    def __cinit__(self, Executor call not None, db, observer, dict watchers not None, dict blocked not None):
        self.call = call
        self.db = db
        self.observer = observer
        self.watchers = watchers
        self.blocked = blocked
        self.batch = WriteBatch()
        self.ready = []
        self.uncommitted = []

    def serve(self, Session client not None):
        """Answer the requests of one client, and return the first one that the caller must run instead.

        Return None if no complete request is left, PAUSE if the caller should come back later, and a ProtocolError
        for invalid input. An exception means that requests were stored without replies: the connection must be closed."""
        try:
            self.take_turn(client)
        finally:
            self.commit()
        if client.ahead:
            return client.ahead.popleft()
        return PAUSE if client.paused else None

    cdef bint enlist(self, Session client) except -1:
        """Leave the client's new input to `serve_ready`. Return False if it needs the general path."""
        # The general path knows why a client waits, and handles logins, transactions and subscriptions.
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
            first = at
            self.served_count = 0
            must_wait = self.observer.directory.slow_job is not None    # a command is running on a thread
            try:
                try:
                    # A paused client takes no turn here, and `send_replies` passes it to the general path.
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
        """Write the replies of the clients that need nothing else, and pass the others to the general path."""
        cdef double now_s = self.observer.now_s
        cdef bint syncs_first = self.observer.syncs_first
        cdef bint has_more_input, is_open
        cdef Session client
        assert self.pending_count == 0
        for client in clients:
            client.heard_s = now_s
            has_more_input = client.paused or len(client.ahead) > 0
            is_open = client.reading and not client.closing and not client.ended
            if is_open and not has_more_input and not syncs_first:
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
        """Run requests of one client. Note in `client.paused` or `client.ahead` why its turn has ended."""
        try:
            outcome = self.run_requests(client)
        except ProtocolError as error:
            outcome = error
        finally:
            self.call.client = None
        client.paused = outcome is PAUSE
        if outcome is not None and not client.paused:
            client.ahead.append(outcome)
        return 0

    cdef object run_requests(self, Session client):
        """Return None if no complete request is left, PAUSE if the turn is over, or a request for the general path."""
        cdef Executor call = self.call
        cdef SharedState state = call.state
        cdef CommandCore command
        cdef list words
        cdef bint has_input
        cdef int64_t began_ns = monotonic_ns()
        cdef int64_t now_ns = began_ns
        cdef int64_t wall_offset_ns = wall_clock_ns() - began_ns        # the wall clock is read only once per turn
        call.client = client
        call.protocol = client.output.protocol
        while (words := client.parser.take()) is not None:

            # 1. Leave the request to the general path unless it can be answered at once.
            command = find_command(words)
            if command is None or not command.direct or (state.throttled and command.writes):
                return words
            client.last_command = command
            self.served_count += 1

            # 2. Prepare the executor, and note how to take this client's replies back if the commit fails.
            if not self.pending_count:  # a new batch begins, and the general path may have changed these since the last one
                call.spaces = state.spaces
                call.events = state.events
                call.refusal = state.refusal
                call.stats = state.stats
            if not client.pending:
                client.output_size_before = client.output.buffer.size
                client.db_before = client.db
            call.use(client.db)
            call.unit.set_time((wall_offset_ns + now_ns) // 1000, now_ns)

            # 3. Run the request. After a failed commit, the requeued requests must run before any later one.
            if not self.run_request(client, command, words):
                return words
            if self.needs_commit() and not self.commit():
                return PAUSE

            # 4. End a turn that has taken long or has produced much output.
            now_ns = max(now_ns, finished_ns)
            if now_ns - began_ns > TURN_NS or client.output.buffer.size > OUTPUT_BYTES_MAX:
                has_input = client.parser.at != client.parser.buffer.size
                return PAUSE if has_input else None
        return None

    cdef bint run_request(self, Session client, CommandCore command, list words) except -1:
        """Run one request and add its reply to the output. Return False, with nothing changed, to leave it to the general path."""
        cdef Executor call = self.call
        cdef Savepoint before = savepoint_of(call)
        cdef tuple spaces_before = call.spaces
        cdef bint could_wait = allow_waits(False)       # a read that needs the disk raises instead of blocking the event loop
        call.unit.moved_bytes = 0
        try:
            reply = call.execute(command, words)
        except Exception:               # the general path runs it again, and loads its rows, moves it to a thread or reports it
            before.expired = before.messages = 0        # a request that adds to these lists is committed at once
            roll_back_to(call, before, spaces_before)
            return False
        finally:
            allow_waits(could_wait)
        if type(reply) is error_type:
            self.observer.count_error(reply)
        client.output.add(reply)
        client.db = call.db
        # `undo` also has the writes of earlier pending requests, so a read that may have seen them becomes pending too.
        if call.unit.undo or call.messages or call.slow:
            if not client.pending:
                self.uncommitted.append(client)
            client.pending.append(words)
            self.pending_count += 1
            self.pending_bytes += settle_writes(call.unit, before.writes)
        return True

    cdef bint is_observed(self) except -1:
        """Return True if the observer must be told what the pending requests have done."""
        cdef Executor call = self.call
        if call.messages or call.slow or call.expired:
            return True
        if not call.changed:
            return False
        return self.reports_changes or len(self.watchers) > 0 or len(self.blocked) > 0

    cdef bint needs_commit(self) except -1:
        """Return True if the pending requests must be committed before another one runs."""
        cdef Py_ssize_t requests_max
        if not self.pending_count:
            return False
        requests_max = BATCH_REQUESTS_MAX if len(self.call.unit.writes) > FEW_ROWS else FEW_ROWS_REQUESTS_MAX
        if self.pending_count >= requests_max:
            return True
        if self.pending_bytes > min(<int64_t>BATCH_BYTES_MAX, self.call.state.room_bytes):
            return True
        # While writes are refused, each delete is committed at once, because it may end the refusal.
        return self.call.refusal is not None or self.is_observed()

    cdef bint commit(self) except -1:
        """Write the pending requests. Return False if that has failed, and they were left to the general path."""
        cdef Executor call = self.call
        assert self.pending_count == self.count_pending()
        if not self.pending_count:
            return True
        sequence_before = self.db.sequence
        try:
            try:
                call.state.room_bytes -= write_rows(call, self.db, self.batch)
            except Exception:
                self.take_back_replies()
                if self.db.sequence != sequence_before:         # they are stored, so they must not run again
                    raise
                self.requeue_pending()
                return False
            call.state.spaces = call.spaces
            if call.state.room_bytes < 0 or self.is_observed():
                self.observer.committed(call)
                self.observer.answered(call)
            else:
                call.state.changes += len(call.changed)
            return True
        finally:
            self.end_batch()

    cdef Py_ssize_t count_pending(self) except -1:
        cdef Session client
        cdef Py_ssize_t count = 0
        for client in self.uncommitted:
            count += len(client.pending)
        return count

    cdef int take_back_replies(self) except -1:
        """Return each client's output and selected database to the state before its pending requests."""
        cdef Session client
        for client in self.uncommitted:
            client.output.buffer.size = client.output_size_before
            client.db = client.db_before
        return 0

    cdef int requeue_pending(self) except -1:
        """Put each client's pending requests in front of those that wait for the general path."""
        cdef Session client
        for client in self.uncommitted:
            client.ahead.extendleft(reversed(client.pending))
        return 0

    cdef int end_batch(self) except -1:
        """Forget the pending requests and their effects, whether or not they were committed."""
        cdef Executor call = self.call
        cdef Session client
        if self.batch.size > BATCH_BYTES_MAX:
            self.batch = WriteBatch()                   # `clear` would keep its large buffer
        else:
            self.batch.clear()
        call.unit.clear()
        self.pending_count = 0
        self.pending_bytes = 0
        for client in self.uncommitted:
            del client.pending[:]
        del self.uncommitted[:]
        del call.changed[:]
        if call.expired or call.messages or call.slow:
            del call.expired[:]
            del call.messages[:]
            del call.slow[:]
        return 0
