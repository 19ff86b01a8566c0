"""Confirms the leaders of many groups with one message per pair of processes. Pure.

A linearizable read needs a quorum that was still in the leader's term after the read had arrived (thesis, section 6.4).
Raft learns that from a round of heartbeats in each group. Here a *check* lists (group, member, term) for all reads of a
cycle, and the other process returns the items whose member is in exactly that term. Neither side steps a state machine,
so a quiet group stays quiet.

A check is only a shortcut. If a member refuses or a process is silent, the read is handed back for Raft's own round.
Only processes that have answered an empty check, a *probe*, are asked, in the order of their answers. That picks the
nearest quorum. docs/internals/formats/raft_message.md has the layout.
"""

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from libc.stdint cimport uint8_t, uint64_t
from libc.string cimport memcpy

from nokv._ext.base.codec cimport get_fixed64, put_fixed64

from nokv.errors import Corruption

QUESTION, ANSWER = b"\x02", b"\x03"     # The first byte of a check. A store heartbeat begins with 1.
ITEMS_MAX = 2048                        # Further reads go into another check.

cdef enum:
    PROBE_TICKS = 20                    # The processes are ranked again after this many ticks, if there are reads.
    OVERDUE_TICKS = 2                   # A check is given up at its second tick, so it has had at least one whole tick.
    TRIP_TICKS_MAX = 2                  # It has as many more as the probe of its process took, up to this number.
    HEAD_BYTES = 9                      # the kind and the number
    PROBE_NUMBER = 0                    # the number of every probe; other checks are numbered from 1
    MEMBER_AT = 8                       # an item has the group, the member and the term, in eight bytes each
    TERM_AT = 16
    ITEM_BYTES = 24


cdef bytes pack_check(bytes kind, uint64_t number, bytes items):
    cdef bytes data = PyBytes_FromStringAndSize(NULL, HEAD_BYTES + len(items))
    cdef uint8_t* p = <uint8_t*>PyBytes_AS_STRING(data)
    p[0] = kind[0]
    put_fixed64(p + 1, number)
    memcpy(p + HEAD_BYTES, PyBytes_AS_STRING(items), len(items))
    return data


cdef bytes pack_item(uint64_t group_id, uint64_t member_id, uint64_t term):
    cdef uint8_t[ITEM_BYTES] item
    put_fixed64(item, group_id)
    put_fixed64(item + MEMBER_AT, member_id)
    put_fixed64(item + TERM_AT, term)
    return item[:ITEM_BYTES]


cpdef tuple decode_check(bytes data):
    """Return the number and the packed items of a question or an answer. Raises Corruption."""
    cdef Py_ssize_t size = len(data) - HEAD_BYTES
    if size < 0 or size % ITEM_BYTES or size // ITEM_BYTES > ITEMS_MAX or data[:1] not in (QUESTION, ANSWER):
        raise Corruption(f"leadership check: {len(data)} bytes that begin with {data[:1]!r}")
    return get_fixed64(<const uint8_t*>data + 1), data[HEAD_BYTES:]


def answer_check(bytes question not None, is_in_term):
    """Return the answer that lists the items for which `is_in_term(group, member, term)` holds. Raises Corruption."""
    cdef bytes items
    cdef list kept = []
    cdef const uint8_t* item
    cdef Py_ssize_t at
    number, items = decode_check(question)
    for at in range(len(items) // ITEM_BYTES):
        item = <const uint8_t*>items + at * ITEM_BYTES
        if is_in_term(get_fixed64(item), get_fixed64(item + MEMBER_AT), get_fixed64(item + TERM_AT)):
            kept.append(item[:ITEM_BYTES])
    return pack_check(ANSWER, number, b"".join(kept))


@cython.final
cdef class _Plan:
    """The processes that complete a quorum of one group, and the item for each. Both are empty if there are too few."""

    cdef object membership, term
    cdef tuple processes, items

    def __cinit__(self, membership, term, tuple processes=(), tuple items=()):
        self.membership = membership
        self.term = term
        self.processes = processes
        self.items = items


@cython.final
cdef class _Check:
    """The reads of one cycle that ask the same processes."""

    cdef tuple processes
    cdef uint64_t tick
    cdef list reads, items              # for each read, `items` has a tuple with one packed item for each process
    cdef dict unanswered                # the packed items that were sent to each process that has not answered yet

    def __cinit__(self, tuple processes, uint64_t tick):
        self.processes = processes
        self.tick = tick
        self.reads = []
        self.items = []
        self.unanswered = {}


@cython.final
cdef class LeaderChecks:
    """The checks that one process asks. A read is opaque, and is returned exactly once, as confirmed or not.

    `process_of(group_id, member_id)` returns the process that hosts a member, or None if it is unknown.
    """

    cdef readonly bint has_questions
    cdef object _process_of
    cdef uint64_t _ticks, _last_number
    cdef list _ranked                   # the processes that answer, the fastest first
    cdef set _probed                    # the processes that this round of probes has included so far
    cdef dict _probed_at                # by process: the tick of its last probe
    cdef dict _trip_ticks               # by process: the ticks that passed until it answered a probe
    cdef list _unsent_probes            # the processes whose probe is not sent yet
    cdef Py_ssize_t _probes_answered    # in this round of probes, which is the rank of the next process that answers
    cdef dict _plans                    # by group
    cdef dict _open                     # the check that takes the next read, by its processes
    cdef list _unsent
    cdef dict _sent                     # by number

    def __cinit__(self, process_of):
        self._process_of = process_of
        self._ranked = []
        self._probed = set()
        self._probed_at = {}
        self._trip_ticks = {}
        self._unsent_probes = []
        self._plans = {}
        self._open = {}
        self._unsent = []
        self._sent = {}

    def add(self, group_id, leader, read):
        """Add a read to the next check. `leader` is a MemberState. Return False if the read needs Raft's own round."""
        cdef _Plan plan = self._plans.get(group_id)
        if plan is None or plan.term != leader.term or plan.membership is not leader.membership:
            plan = self._plans[group_id] = self._make_plan(group_id, leader)
        if not plan.processes:
            return False
        cdef _Check check = self._open.get(plan.processes)
        if check is None or len(check.reads) == ITEMS_MAX:
            check = self._open[plan.processes] = _Check.__new__(_Check, plan.processes, self._ticks)
            self._unsent.append(check)
            self.has_questions = True
        check.reads.append(read)
        check.items.append(plan.items)
        return True

    cdef _Plan _make_plan(self, group_id, leader):
        """Choose the fastest processes that form a quorum with the leader, and probe any that are not known yet."""
        membership, term = leader.membership, leader.term
        if membership.is_joint or leader.id not in membership.incoming:
            return _Plan(membership, term)
        members = {self._process_of(group_id, voter): voter for voter in sorted(membership.incoming - {leader.id})}
        for process in members:
            if process is not None and process not in self._probed:
                self._probed.add(process)
                self._probed_at[process] = self._ticks
                self._unsent_probes.append(process)
                self.has_questions = True
        needed = len(membership.incoming) // 2
        asked = sorted([process for process in self._ranked if process in members][:needed])
        if len(asked) < needed:
            return _Plan(membership, term)
        return _Plan(membership, term, tuple(asked), tuple([pack_item(group_id, members[one], term) for one in asked]))

    def take_questions(self):
        """Return (process, question) for everything that must be sent now. Later reads go into new checks."""
        cdef _Check check
        cdef Py_ssize_t column
        cdef list questions = [(process, pack_check(QUESTION, PROBE_NUMBER, b"")) for process in self._unsent_probes]
        for check in self._unsent:
            self._last_number += 1
            self._sent[self._last_number] = check
            for column, process in enumerate(check.processes):
                items = check.unanswered[process] = b"".join([asked[column] for asked in check.items])
                questions.append((process, pack_check(QUESTION, self._last_number, items)))
        self.has_questions = False
        self._unsent_probes = []
        self._unsent = []
        self._open = {}
        return questions

    def answered(self, process, bytes answer not None):
        """Handle an answer, and return the reads that are now confirmed and those that are refused.

        Numbers begin again after a restart. An answer from before confirms nothing, because its terms are older.
        """
        number, items = decode_check(answer)
        if number == PROBE_NUMBER:
            self._rank(process)
        cdef _Check check = self._sent.get(number)
        if check is None or process not in check.unanswered:
            return [], []
        sent_items = check.unanswered.pop(process)
        refused = [] if items == sent_items else self._take_refused(check, process, items)
        if check.unanswered:
            return [], refused
        del self._sent[number]
        return check.reads, refused

    cdef list _take_refused(self, _Check check, process, items):
        """Remove and return the reads of `check` whose item is missing from `items`, the answer of `process`."""
        agreed = {items[at:at + ITEM_BYTES] for at in range(0, len(items), ITEM_BYTES)}
        column = check.processes.index(process)
        pairs = list(zip(check.reads, check.items, strict=True))
        check.reads = [read for read, asked in pairs if asked[column] in agreed]
        check.items = [asked for _, asked in pairs if asked[column] in agreed]
        return [read for read, asked in pairs if asked[column] not in agreed]

    cdef _rank(self, process):
        """Place a process that has answered a probe behind those that have answered theirs earlier."""
        self._trip_ticks[process] = min(self._ticks - self._probed_at.get(process, self._ticks), TRIP_TICKS_MAX)
        ranked = [other for other in self._ranked if other != process]
        ranked.insert(self._probes_answered, process)
        self._probes_answered += 1
        if ranked != self._ranked:
            self._ranked = ranked
            self._plans.clear()

    def give_up(self, process):
        """Stop asking a process until it answers a probe, and return the reads that were waiting for it."""
        cdef _Check check
        if process in self._ranked:
            self._ranked.remove(process)
            self._plans.clear()
        numbers = [number for number, check in self._sent.items() if process in check.unanswered]
        return [read for number in numbers for read in (<_Check>self._sent.pop(number)).reads]

    def give_up_all(self):
        """Return the reads of all checks, whether or not these were sent."""
        cdef _Check check
        checks = [*self._sent.values(), *self._unsent]
        self._sent = {}
        self._unsent = []
        self._open = {}
        return [read for check in checks for read in check.reads]

    def tick(self):
        """Advance the time, and return the reads whose check is overdue."""
        cdef _Check check
        self._ticks += 1
        if self._ticks % PROBE_TICKS == 0:
            self._plans.clear()
            self._probed.clear()
            self._probes_answered = 0
        silent = []
        for check in self._sent.values():
            waited = self._ticks - check.tick
            silent += [process for process in check.unanswered if waited >= OVERDUE_TICKS + self._trip_ticks[process]]
        return [read for process in silent for read in self.give_up(process)]
