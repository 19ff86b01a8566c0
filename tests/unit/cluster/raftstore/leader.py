"""A request queue with a leader that the test drives."""

import itertools

from nokv._ext.cluster import command
from nokv.cluster.mvcc import MVCC_FAMILIES
from nokv.cluster.mvcc.locks import LockedKeys
from nokv.cluster.mvcc.requests import (
    StepGroup,
    StepKind,
    decode_answer,
    decode_step,
    encode_step,
)
from nokv.cluster.raft import ReadState
from nokv.cluster.raft.types import Entry
from nokv.cluster.raftstore.key_loads import KeyLoads
from nokv.cluster.raftstore.meta.localmeta import ApplyState, LocalMeta
from nokv.cluster.raftstore.replica.applier import Applier
from nokv.cluster.raftstore.replica.request_queue import RequestQueue
from nokv.cluster.raftstore.request import ReadRequest, StepRequest, WriteRequest
from nokv.errors import (
    KeyLocked,
    NotLeader,
)
from nokv.rpc.region import Region
from tests.support.steps import decoded_step

MS = 1 << 18
NOW = 1000 * MS
SECOND_NS = 10**9
DONE = "done"


class Gate:
    """A coordinator whose calls the test answers."""

    def __init__(self):
        self.calls = self.answered = self.bound = 0
        self.unreachable, self.leased, self.watchers = False, True, []
        self.watch = self.watchers.append

    def ticket(self):
        return 0 if self.leased else self.calls + 1

    def answer(self):
        self.answered = self.calls = self.calls + 1
        self.unreachable = False


class Leader:
    """A queue's runtime, timestamps and host. Proposals and ReadIndex rounds wait until the test lets them go on."""

    tracers = ()

    def __init__(self, db):
        self.db, self.locked_keys, self.gate = db, LockedKeys(), Gate()
        self.newest, self.now, self.estimate_ms = NOW, 0, NOW // MS
        self.proposals, self.rounds, self.kept, self.steps, self.wakes, self.asked = [], [], [], [], 0, 0
        self.new_id, self.pin, self.in_steps = (
            itertools.count(1).__next__,
            self.kept.append,
            self.steps.append,
        )
        self.loads = []
        self.key_loads = KeyLoads(self.load_pages, lambda start: start(), self.now_ns)
        for name in MVCC_FAMILIES:
            db.family(name, create=True)
        meta, state = LocalMeta(db, create=True), ApplyState(undated=())
        self.applier = Applier(db, meta, 1, 11, Region(1), state, None, self.locked_keys, None)
        self.queue = RequestQueue(self.applier, self, self, self, lambda: NotLeader("another leads"), self.wake)
        self.queue.flush()

    def wake(self):
        self.wakes += 1

    def load_pages(self, read, retry):
        self.loads.append((read, retry))

    def now_ns(self):
        return self.now

    def now_ms(self):
        return self.estimate_ms

    def lower_bound(self):
        return self.gate.bound

    def ask(self):
        self.asked += 1

    def propose(self, region_id, payload):
        self.proposals.append(payload)

    def read_index(self, region_id, context):
        self.rounds.append(context)

    # -- what the test does -------------------------------------------------------------------------------------------
    def submit(self, request_type, commands=b"", *, deadline_ns=10 * SECOND_NS, **fields):
        """Return the request. Its `reply.outcome` is None, then the class of its error or its decoded results."""

        def reply(request, error, results, commit_ts):
            assert reply.outcome is None
            reply.commit_ts = commit_ts
            if error is not None:
                reply.outcome = type(error)
            elif request_type is StepRequest and not isinstance(request.step, StepGroup):
                reply.outcome = decode_answer(results).outcome
            elif request_type is StepRequest:
                reply.outcome = [one and decode_answer(one).outcome for one in command.unpack_results(results)]
            else:
                found = [KeyLocked if isinstance(one, KeyLocked) else one for one in command.unpack_results(results)]
                reply.outcome = DONE if request.write and found == [request.count] else found

        reply.outcome, version = None, self.applier.region.epoch.version
        request = request_type(1, commands, reply, deadline_ns, range_version=version, **fields)
        self.queue.submit(request)
        return request

    def put(self, *keys, value=b"v", **fields):
        return self.submit(WriteRequest, command.pack_writes([(key, value) for key in keys]), count=len(keys), **fields)

    def get(self, *keys, **fields):
        return self.submit(ReadRequest, reads=list(keys), **fields)

    def scan(self, low, high, flags=0, **fields):
        return self.submit(ReadRequest, reads=[(low, high, 0, flags)], all_gets=False, **fields)

    def step(self, *arguments, deadline_ns=10 * SECOND_NS, seen_ts=0, **fields):
        return self.submit(StepRequest, step=step(*arguments, **fields), deadline_ns=deadline_ns, seen_ts=seen_ts)

    def group(self, *steps):
        packed = encode_step(StepGroup(steps))
        return self.submit(StepRequest, step=decode_step(packed, b"", b""), count=len(steps))

    def commit(self, count=99):
        """Commit and apply the first proposals."""
        taken, self.proposals[:count] = self.proposals[:count], []
        entries = [Entry(1, self.applier.state.index + 1 + at, data=data) for at, data in enumerate(taken)]
        self.queue.applied(self.applier.apply(entries))
        self.queue.reads.run_confirmed()

    def confirm(self, ahead=0):
        rounds, self.rounds = self.rounds, []
        self.queue.reads.confirmed([ReadState(self.applier.state.index + ahead, context) for context in rounds])

    def settle(self):
        for _ in range(4):
            if self.queue.wants_flush:
                self.queue.flush()
            self.queue.check()
            self.confirm()
            self.commit()
            self.queue.check()

    def expire(self, now_ns):
        self.now = now_ns
        self.queue.expire(now_ns)


def step(kind, start_ts, *keys, value=b"v", **fields):
    return decoded_step(
        kind, start_ts, [(key, value) for key in keys], **{"primary": keys[0], "ttl_ms": 3000, **fields}
    )


def outcomes(*submitted):
    return [request.reply.outcome for request in submitted]


PREWRITE, COMMIT, AT_ONCE = StepKind.PREWRITE, StepKind.COMMIT, StepKind.COMMIT_AT_ONCE
