"""Packs the small calls of a client's callers into a few requests, and divides the replies among them again. Pure.

A call gets one attempt in this way. nokv/client/routing/batches.py sends the requests on an event loop, and nokv/client/direct.py
on a caller's thread. Both end a request with `Request.answer` or `Request.fail`, which *settle* its calls: each then has an answer,
an error, or neither. A caller with neither continues by itself through `Sender`, which retries.

From small to large, a `Call` is one caller's command, a `Request` has calls of one kind for one store, and a `CallBatch` has the
requests of one message. Three more words come from the protocol (proto/nokv/pb/kv.proto):

- A *step* is one operation of a transaction's commit in one region, such as locking its keys (nokv/cluster/mvcc/requests.py). A store
  recognises a step that arrives twice, so the caller may repeat one whose result is UNSURE. It may not repeat a plain write.
- A *group* is a list of commands that travel together. A request is sent as one group, the message `RegionCommands`. If it has
  several steps, they are first wrapped in a single step of the kind GROUP, which is called a group of steps here.
"""

cimport cython
from libc.stdint cimport uint32_t, uint64_t

from nokv._ext.cluster.protowire cimport RegionCommands, RegionReply

from copy import copy
from enum import Enum, IntEnum

from nokv._ext.cluster.command import WRITE_KEY_MAX, pack_gets, pack_reads, pack_writes, unpack_results
from nokv._ext.cluster.protowire import decode_response, encode_request
from nokv._ext.cluster.transaction import pack_step
from nokv.errors import Corruption, Indeterminate, KeyLocked, UsageError

# The values of `CallKind`. Their order lets one comparison classify a call, here and in nokv/client/routing/batches.py:
#   kind <= FOLLOWER_READ   it gets single keys
#   kind >= WRITE           it changes data
#   kind > WRITE            it is a step of a transaction
cdef enum:
    READ, FOLLOWER_READ, SCAN, WRITE, STEP, LONE_STEP

cdef enum:
    STEP_GROUP = 11             # `StepKind.GROUP`; most programs never load the module that defines it
    LEFT_S_MAX = 4000000        # the longest timeout of a request, whose field holds milliseconds in 32 bits
    OPEN_REQUESTS_MAX = 8       # a call tries to join at most this many requests, however many different deadlines there are

cdef Py_ssize_t BYTES_MAX = 256 << 10   # a request of this size takes no more calls
_KNOBS = {"BYTES_MAX": <size_t>&BYTES_MAX}

# A call may share a batch whose deadline differs from its own by at most this time, and this fraction of its remaining time.
cdef double BATCH_SLACK_S = 0.05
cdef double BATCH_SLACK_FRACTION = 0.05
# A request gets the earliest deadline of its calls. That may cost a call at most this time, and this fraction of its time.
cdef double REQUEST_SLACK_S = 0.5
cdef double REQUEST_SLACK_FRACTION = 0.1

CALLS_MAX = 128                 # More callers form several requests, so that the store works on one while the client wakes others.
SCANS_MAX = 8                   # the most scans in one request
TOGETHER_KEYS_MAX = 512         # the most keys in a read that is grouped with other reads


class Marker(Enum):
    """The result of a call, or of one of its steps, that has no answer."""

    ALONE = "the attempt had no effect"
    UNSURE = "the step may have taken effect"


ALONE, UNSURE = Marker

# The shape of `Call.command`, and of the call's result, depends on its kind:
#   kind           command                        result
#   READ           [key, ...]                     [value or None, ...], the newest values, all from one instant
#   FOLLOWER_READ  as for READ                    as for READ, but from a follower
#   SCAN           (start, end, limit, flags)     (pairs, more) of the newest data
#   WRITE          (key, value), None to delete   None
#   STEP           (first key, packed step)       the packed answer
#   LONE_STEP      as for STEP                    as for STEP
# A call of steps that has `key_regions` has a list of such commands instead, and gets a list of answers.
# A LONE_STEP may wait for a lock, so it shares no request with the steps of other callers, which it would hold up.
CallKind = IntEnum("CallKind", "READ FOLLOWER_READ SCAN WRITE STEP LONE_STEP", start=READ, module=__name__)


@cython.final
cdef class Call:
    """One caller's command for the leader of `route`. `size` is its length in bytes."""

    cdef readonly object kind, route, command   # the table above `CallKind` has the shapes of `command`
    cdef readonly tuple queue_key   # the store's address, and whether the call writes; reads do not wait for the syncs of writes
    cdef readonly Py_ssize_t size
    cdef public double deadline
    cdef public list key_regions    # the region of each key or step, for a call that spans several
    cdef public object waiter       # a future, the queue on which a thread waits, or None for the thread that sends the call
    cdef readonly bint is_settled   # its attempt has ended
    cdef readonly bint is_answered  # it has ended with an answer, which is `result`
    cdef readonly object result     # the answer, or else a `Marker`
    cdef readonly object error      # the exception for the caller to raise, or None
    cdef int code                   # `kind` as a C number

    def __cinit__(self, kind, route, command, Py_ssize_t size, double deadline):
        self.kind = kind
        self.code = kind
        self.route = route
        self.command = command
        self.size = size
        self.deadline = deadline
        self.queue_key = (route.leader_address, self.code >= WRITE)
        self.result = ALONE

    cpdef settle(self, result):
        """End the attempt with an answer or a `Marker`."""
        self.result = result
        self.is_answered = type(result) is not Marker
        self.is_settled = True

    cpdef fail(self, error):
        """End the attempt, and the whole call, with an error."""
        self.error = error
        self.is_settled = True


def read_call(kind, find, list keys not None, double deadline):
    """Return the call that reads `keys`, or None unless one request to a known store can do that. `find` returns a key's route."""
    cdef Py_ssize_t size = 0
    cdef bint spans_regions = False
    cdef list routes = []
    for key in keys:
        size += len(key)
    if not 0 < len(keys) <= TOGETHER_KEYS_MAX or size > WRITE_KEY_MAX:
        return None

    # The first key chooses the store.
    first = find(keys[0])
    address = None if first is None else first.leader_address
    if not address:
        return None
    cdef Call call = Call.__new__(Call, kind, first, keys, size, deadline)
    if len(keys) == 1:
        return call

    # The other keys may be in other regions that this store leads, but only for a READ.
    for key in keys:
        route = find(key)
        if route is not first:
            if route is None or route.leader_address != address or call.code != READ:
                return None
            spans_regions = True
        routes.append(route)
    if spans_regions:
        call.key_regions = [route.region.region_id for route in routes]
    return call


cpdef bint may_share_deadline(double deadline, double other, double now) noexcept:
    """Return True if a call may share a batch whose deadline is `other`: they differ by at most 50 ms and 5 % of what is left."""
    cdef double apart_s = deadline - other if deadline > other else other - deadline
    return apart_s <= BATCH_SLACK_S and apart_s <= BATCH_SLACK_FRACTION * (deadline - now)


cpdef uint32_t timeout_ms(double left_s) noexcept:
    """Return the `deadline_ms` of a request that has this much time left."""
    if 0.001 < left_s < LEFT_S_MAX:
        return <uint32_t>(left_s * 1000)
    return 1 if left_s < 1 else <uint32_t>LEFT_S_MAX * 1000


cpdef RegionCommands commands_to(region, uint64_t store_id, bytes commands, double left_s):
    """Return the message that carries `commands` to the replica of `region` on this store."""
    cdef RegionCommands group = RegionCommands.__new__(RegionCommands)
    epoch = region.epoch
    group.commands = commands
    group.store_id = store_id
    group.deadline_ms = timeout_ms(left_s)
    group.region_id = region.region_id
    group.conf_version = epoch.conf_version
    group.version = epoch.version
    return group


cpdef list unpacked(data, Py_ssize_t count, bint partial):
    """Decode the `count` results of a reply, or at least one if `partial`. Raise Corruption if it has others."""
    cdef list results
    try:
        results = unpack_results(data)
    except UsageError as error:
        raise Corruption(f"a store's answer is malformed: {error}") from error
    if len(results) != count and not (partial and 0 < len(results) < count):
        raise Corruption("a store's answer has another number of results", expected=count, found=len(results))
    return results


@cython.final
cdef class Request:
    """Calls of one kind that travel as one `RegionCommands`."""

    cdef readonly list calls
    cdef readonly object kind, route
    cdef readonly bint write
    cdef readonly double deadline
    cdef double latest_deadline     # of its calls; `deadline` is the earliest
    cdef int code                   # `kind` as a C number
    cdef Py_ssize_t size
    cdef bint spans_regions         # its keys are in several regions of the store
    cdef set keys                   # WRITE only: the keys of its calls, or None while there is only one call

    def __cinit__(self, Call first not None):
        self.calls = [first]
        self.kind = first.kind
        self.code = first.code
        self.route = first.route
        self.write = first.code >= WRITE
        self.spans_regions = first.key_regions is not None
        self.deadline = first.deadline
        self.latest_deadline = first.deadline
        self.size = first.size

    cdef bint add(self, Call call, double now) except -1:
        """Add a call of the same kind, and return False if it does not fit."""
        # The request gets the earliest deadline, which must not cost the call with the latest one too much of its time.
        cdef double latest_deadline = max(self.latest_deadline, call.deadline)
        if latest_deadline - min(self.deadline, call.deadline) > min(REQUEST_SLACK_S, REQUEST_SLACK_FRACTION * (latest_deadline - now)):
            return False
        if self.code == WRITE:
            if self.keys is None:
                first_key, _ = (<Call>self.calls[0]).command
                self.keys = {first_key}
            key, _ = call.command
            if key in self.keys:    # watchers must see each write as a version, so a request writes a key only once
                return False
            self.keys.add(key)

        self.calls.append(call)
        self.size += call.size
        self.latest_deadline = latest_deadline
        self.deadline = min(self.deadline, call.deadline)
        if call.key_regions is not None:
            self.spans_regions = True
        elif not self.spans_regions and call.route is not self.route:
            self.spans_regions = call.route.region.region_id != self.route.region.region_id
        return True

    cpdef bytes commands(self):
        """Return the packed commands of all calls. Several steps are wrapped in one step of the kind GROUP."""
        cdef Call call
        cdef list commands = []
        for call in self.calls:
            if self.code <= FOLLOWER_READ or call.key_regions:      # the command is a list, of keys or of steps
                commands += call.command
            else:
                commands.append(call.command)

        if self.code <= FOLLOWER_READ:
            return pack_gets(commands)
        if self.code == WRITE:
            return pack_writes(commands)
        if self.code == SCAN:
            return pack_reads(commands)
        # A single step for a single region needs no wrapping.
        if len(commands) == 1 and not self.spans_regions:
            _, packed_step = commands[0]
            return packed_step
        # A group of steps uses only the argument `mutations`, whose (key, value) pairs are the (first key, packed step) of its
        # members. The others are placeholders: flag=False, start_ts=1, ts=0, reader_ts=0, ttl_ms=0, primary=b"" and expiries={}.
        # start_ts is 1 only because the encoding does not allow 0.
        return pack_step(STEP_GROUP, 1, commands)

    cpdef tuple key_regions(self):
        """Return the region of each key or step if the request spans several, or else nothing."""
        if not self.spans_regions:
            return ()
        cdef Call call
        cdef list regions = []
        for call in self.calls:
            # A call without `key_regions` is in the region of its route. It has one write or step, or a list of keys to get.
            regions += call.key_regions or [call.route.region.region_id] * (1 if self.write else len(call.command))
        return tuple(regions)

    cpdef answer(self, packed, bint partial):
        """Settle the calls with a reply. A malformed reply counts as a failure.

        `partial` says that the store has reached the size limit of a reply, and has answered only the first keys."""
        cdef list results
        cdef Py_ssize_t index
        try:
            results = self.results(packed, partial)
        except Corruption as error:
            self.fail(error)
            return
        for index in range(len(results)):
            (<Call>self.calls[index]).settle(results[index])

    cpdef fail(self, error):
        """Settle the calls after the request has failed with `error`."""
        cdef Call call
        # Only a request that changes data can be in doubt: if its reply is missing (Indeterminate) or unreadable (Corruption).
        cdef bint is_in_doubt = self.write and isinstance(error, (Indeterminate, Corruption))
        for call in self.calls:
            if not is_in_doubt:
                call.settle(ALONE)          # one caller's mistake must not fail the others
            elif self.code == WRITE:
                call.fail(copy(error))      # each caller adds a traceback
            else:
                call.settle(UNSURE)

    cdef list results(self, packed, bint partial):
        """Return the result of each call from a reply. Raise Corruption if the reply is malformed."""
        if self.code <= FOLLOWER_READ:
            return self.values(packed, partial)
        if self.code == SCAN:
            return self.pages(packed)
        if self.code != WRITE:      # steps, which `commands` has wrapped unless there is only one
            return self.answers(packed) if self.spans_regions or len(self.calls) > 1 else [packed]

        # Plain writes are applied together, and have one result: their number, or the lock that has stopped them all.
        done = unpacked(packed, 1, partial=False)[0]
        if done == len(self.calls):
            return [None] * len(self.calls)
        if not isinstance(done, KeyLocked):
            raise Corruption(f"{len(self.calls)} writes were answered with {done!r}")
        return [ALONE] * len(self.calls)

    cdef list values(self, packed, bint partial):
        """Divide the values of a reply among the gets. One with a locked key, or beyond a partial reply, goes on ALONE."""
        cdef Call call
        cdef Py_ssize_t count = 0, index = 0
        cdef list share, results = []
        cdef bint whole
        for call in self.calls:
            count += len(call.command)
        cdef list decoded = unpacked(packed, count, partial)
        for call in self.calls:
            count = len(call.command)
            share = decoded[index:index + count]
            index += count
            whole = len(share) == count
            for value in share:
                whole = whole and (value is None or type(value) is bytes)
            results.append(share if whole else ALONE)
        return results

    cdef list pages(self, packed):
        """Return the page of each scan, or ALONE if it has met a lock or knows another range of the region."""
        cdef Py_ssize_t index
        cdef list decoded = unpacked(packed, len(self.calls), partial=False)
        version = self.route.region.epoch.version   # the store clips a scan to this range, which its caller must know
        for index in range(len(decoded)):
            if type(decoded[index]) is not tuple or (<Call>self.calls[index]).route.region.epoch.version != version:
                decoded[index] = ALONE
        return decoded

    cdef list answers(self, packed):
        """Divide the answers of a group among its steps. A call that spans regions gets a list."""
        cdef Call call
        cdef Py_ssize_t count = 0, index = 0
        cdef list results = []
        for call in self.calls:
            count += len(call.key_regions) if call.key_regions else 1
        cdef list decoded = [self.answer_of(result) for result in unpacked(packed, count, partial=False)]
        for call in self.calls:
            count = len(call.key_regions) if call.key_regions else 1
            results.append(decoded[index:index + count] if call.key_regions else decoded[index])
            index += count
        return results

    cdef object answer_of(self, result):
        """Return the packed answer of one step of a group, or the marker for a step that has none."""
        if type(result) is bytes:
            return result
        # None means that the store has left the step out, so it had no effect. Within one region, a group of steps is proposed
        # as a whole: if its outcome is unknown, the whole reply is an error, which `fail` handles. Across regions, each region
        # proposes its own part, and the others may succeed while one is in doubt. So only such a reply can mark single steps as
        # unknown, which it does with a result that is neither an answer nor None (nokv/cluster/raftstore/kv/spanning_steps.py).
        return ALONE if result is None or not self.spans_regions else UNSURE

    cpdef wake_threads(self):
        """Tell the blocking callers that their calls are settled."""
        cdef Call call
        for call in self.calls:
            if call.waiter is not None:
                call.waiter.put(None)


cpdef list requests_of(list calls, double now):
    """Combine the calls of one queue: one request for each kind and region. READ and STEP calls combine across regions."""
    cdef Call call
    cdef Request request
    cdef list candidates, requests = []
    cdef dict open_requests = {}    # the requests that take more calls, by kind, or by (kind, region id)
    for call in calls:
        key = call.kind if call.code == READ or call.code == STEP else (call.kind, call.route.region.region_id)
        candidates = open_requests.get(key)
        if candidates is None:
            candidates = open_requests[key] = []
        for request in candidates:
            if request.add(call, now):
                if len(request.calls) >= (SCANS_MAX if call.code == SCAN else CALLS_MAX) or request.size >= BYTES_MAX:
                    candidates.remove(request)
                break
        else:
            request = Request.__new__(Request, call)
            requests.append(request)
            if call.code != LONE_STEP:
                candidates.append(request)
                if len(candidates) > OPEN_REQUESTS_MAX:
                    del candidates[0]
    return requests


@cython.final
cdef class CallBatch:
    """The calls of blocking callers that travel in one message. Their requests are numbered from `last_id` + 1 on."""

    cdef readonly dict waiting      # the unanswered requests by their number
    cdef readonly uint64_t last_id
    cdef readonly double deadline   # the latest one
    cdef readonly Py_ssize_t done   # the number of requests that were answered without an error
    cdef bint write
    cdef dict pieces                # of the replies that are still incomplete, by request number

    def __cinit__(self, list calls not None, uint64_t last_id, double now):
        cdef Request request
        self.waiting = {}
        self.last_id = last_id
        self.deadline = now
        cdef list requests = [Request.__new__(Request, calls[0])] if len(calls) == 1 else requests_of(calls, now)
        for request in requests:
            self.last_id += 1
            self.waiting[self.last_id] = request
            self.write = request.write
            self.deadline = max(self.deadline, request.deadline)

    def message(self, double now, uint64_t after_ts, uint32_t answer_bytes_max):
        """Return the KvBatchRequest. Writes commit above `after_ts`, which the cluster has reached."""
        cdef Request request
        cdef RegionCommands group
        cdef list groups = []
        for number, request in self.waiting.items():
            group = commands_to(request.route.region, request.route.leader.store_id, request.commands(), request.deadline - now)
            group.request_id = number
            group.key_regions = request.key_regions()
            if self.write:
                group.write = True
                group.seen_ts = after_ts
                group.ts_reached = after_ts != 0    # the store need not ask a coordinator whether it is in the future
            else:
                group.answer_bytes_max = answer_bytes_max
            groups.append(group)
        return encode_request(groups)

    def take(self, message, sender, refusal_of):
        """Settle calls with the replies of a KvBatchResponse.

        `sender.seen_ts` learns the commit timestamps first. `refusal_of(request, reply)` returns the error of a reply, or None."""
        cdef list replies
        cdef RegionReply reply
        cdef Request request
        replies = decode_response(message)
        for reply in replies:
            # 1. Find the request. A long reply comes in pieces, and only the last one goes on from here.
            number = <object>reply.request_id
            packed = self.collect_piece(reply) if reply.more or self.pieces else reply.results
            request = self.waiting.get(number)
            if reply.more or request is None:
                continue

            # 2. Divide the reply, or its error, among the calls.
            refusal = refusal_of(request, reply) if reply.error else None
            if refusal is not None:
                request.fail(refusal)
            else:
                self.done += 1
                if self.write:
                    sender.seen_ts = reply.commit_ts
                # The calls that a partial reply leaves without values get no answer.
                request.answer(packed, partial=reply.resume_ts != 0)

            # 3. Wake the callers.
            request.wake_threads()
            del self.waiting[number]

    cdef bytes collect_piece(self, RegionReply reply):
        """Keep a piece of a reply. Return the whole results if it is the last one."""
        if self.pieces is None:
            self.pieces = {}
        self.pieces.setdefault(reply.request_id, []).append(reply.results)
        return b"" if reply.more else b"".join(self.pieces.pop(reply.request_id))
