"""Compare the Raft log with a model under random saves, compactions, removals and simulated power losses."""

import copy
import random
from dataclasses import dataclass, field, replace

import pytest

from nokv._ext.cluster.raftcodec import OP_CHECKPOINT
from nokv.cluster.multiraft.raftlog import RaftLog
from nokv.cluster.multiraft.wire import CODEC
from nokv.cluster.raft.types import ConfState, Entry, HardState, SnapshotMetadata
from nokv.engine.wal.log import Wal
from nokv.env.files import OsFiles
from nokv.errors import Corruption
from tests.counts import count, sampled
from tests.support.fakes.files import CrashFiles
from tests.support.knobs import drawn_from
from tests.support.knobs.table import ENGINE, RAFT_LOG


@dataclass
class Model:
    """The state that one group is expected to recover."""

    offset: int = 0
    offset_term: int = 0
    entries: list[Entry] = field(default_factory=list)
    state: HardState = field(default_factory=HardState)
    conf: ConfState = field(default_factory=ConfState)

    @property
    def last(self) -> int:
        return self.offset + len(self.entries)

    @property
    def last_term(self) -> int:
        return self.entries[-1].term if self.entries else self.offset_term


def seen(log: RaftLog) -> dict[int, Model]:
    assert log.damaged() == {}
    found = {}
    for group_id in log.group_ids():
        group = log.group(group_id)
        state, conf = group.initial_state()
        first, last = group.first_index(), group.last_index()
        entries = group.entries(first, last + 1, 1 << 40) if last >= first else []
        found[group_id] = Model(first - 1, group.term(first - 1), entries, state, conf)
    return found


class Driver:
    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.files = CrashFiles(seed=seed)
        self.now: dict[int, Model] = {}
        self.history: list[dict[int, Model]] = [{}]  # a power loss may leave any state since the last sync
        self.open()

    def open(self) -> None:
        self.wal = Wal(self.files, "wal", 4096, retainers=("raft",))
        self.log = RaftLog.open(self.wal, rewrite_lag_segments=2)

    def done(self, synced: bool) -> None:
        if synced:
            self.history.clear()
        self.history.append(copy.deepcopy(self.now))
        assert seen(self.log) == self.now

    def save(self) -> None:
        items = []
        for group_id in self.rng.sample(range(1, 5), self.rng.randrange(1, 4)):
            model = self.now.setdefault(group_id, Model())
            term = max(model.state.term, model.last_term) + self.rng.choice((0, 0, 0, 1))
            entries: list[Entry] = []
            if self.rng.random() < 0.8:
                first = model.last + 1
                if term > model.last_term and model.last > max(model.state.commit, model.offset):
                    first = self.rng.randrange(max(model.state.commit, model.offset) + 1, model.last + 2)
                count = self.rng.randrange(1, 6)
                size = self.rng.choice((0, 10, 200))
                entries = [Entry(term, first + i, data=self.rng.randbytes(size)) for i in range(count)]
                model.entries = model.entries[: first - model.offset - 1] + entries
            vote = model.state.vote if term == model.state.term and model.state.vote else self.rng.randrange(3)
            state = None
            if self.rng.random() < 0.7 or term > model.state.term:
                commit = self.rng.randrange(model.state.commit, model.last + 1)
                state = HardState(term, vote, commit)
                model.state = state
            items.append((group_id, state, entries, None))
        sync = self.rng.random() < 0.4
        # A torn tail may fall between two groups, or between two records of a group. The last one has the hard state.
        partial = self.history[-1]
        for group_id, _, entries, _ in items:
            before, after = partial.get(group_id, Model()), self.now[group_id]
            for lost in range(1, len(entries)):
                self.history.append(partial | {group_id: replace(before, entries=after.entries[:-lost])})
            partial = partial | {group_id: copy.deepcopy(after)}
            self.history.append(partial)
        self.log.save(items, sync=sync)
        self.done(sync)

    def compact(self) -> None:
        for group_id, model in self.now.items():
            if model.state.commit > model.offset:
                index = self.rng.randrange(model.offset + 1, model.state.commit + 1)
                term = model.entries[index - model.offset - 1].term
                del model.entries[: index - model.offset]
                model.offset, model.offset_term = index, term
                model.conf = ConfState((1, 2, self.rng.randrange(3, 9)))
                self.log.group(group_id).compact(index, model.conf)
                self.done(False)
                return

    def snapshot(self) -> None:
        if self.now:
            group_id, model = self.rng.choice(sorted(self.now.items()))
            index, term = model.last + self.rng.randrange(1, 9), max(model.state.term, model.last_term)
            model.entries, model.offset, model.offset_term = [], index, term
            model.conf = ConfState((1, 2, 3), (4,))
            model.state = HardState(term, model.state.vote if model.state.term == term else 0, index)
            self.log.save([(group_id, model.state, [], SnapshotMetadata(index, term, model.conf))], sync=True)
            self.done(True)

    def remove(self) -> None:
        if self.now:
            group_id = self.rng.choice(sorted(self.now))
            del self.now[group_id]
            self.log.remove(group_id)
            self.done(True)

    def reopen(self) -> None:
        self.wal.close()
        self.open()
        self.done(True)

    def die_in_a_rewrite(self) -> None:
        """Stop after some of the records that copy a group to the end of the log, as on a full disk."""
        if not self.now:
            return
        group_id = self.rng.choice(sorted(self.now))
        metadata, state, entries = self.log.group(group_id).live()
        self.wal.append(*CODEC.encode_mark(OP_CHECKPOINT, group_id, metadata, state))
        for record in CODEC.encode_entries(group_id, None, entries[: self.rng.randint(0, len(entries))]):
            self.wal.append(*record)
        self.reopen()

    def lose_power(self) -> None:
        self.files = self.files.crash_clone(self.rng.choice(("drop", "keep", "random", "torn")))
        self.open()
        self.now = seen(self.log)
        # A group's mark and its first entries are separate records. With only the mark, the group exists but is
        # empty.
        candidates = [self._strip(state) for state in self.history]
        assert self._strip(self.now) in candidates, self.now
        self.log.sync()
        self.history = [copy.deepcopy(self.now)]

    @staticmethod
    def _strip(state: dict[int, Model]) -> dict[int, Model]:
        return {group_id: model for group_id, model in state.items() if model != Model()}

    def run(self, steps: int) -> None:
        verbs = [self.save] * 20 + [self.compact] * 4 + [self.snapshot, self.remove, self.reopen, self.lose_power]
        verbs += [self.die_in_a_rewrite] * 2
        for _ in range(steps):
            self.rng.choice(verbs)()


@pytest.mark.counted
@pytest.mark.parametrize("seed", sampled(range(count(4, 24, 240)), 4))
@drawn_from(ENGINE, RAFT_LOG)
def test_what_comes_back_is_what_was_saved(seed: int) -> None:
    driver = Driver(seed)
    try:
        driver.run(150)
    except Exception as error:
        raise AssertionError(f"seed {seed}") from error
    assert driver.wal.active_segment > 3


def test_no_flipped_byte_goes_unnoticed(tmp_path_factory: pytest.TempPathFactory) -> None:
    """Damage each byte of a small synced log in turn.

    The result must be `Corruption`, a group that is marked as damaged, or exactly what was saved.
    """
    home = tmp_path_factory.mktemp("flip")
    wal = Wal(OsFiles(), str(home / "wal"), 4096, retainers=("raft",))
    log = RaftLog.open(wal)
    log.group(1).initialise(10, 5, ConfState((1, 2, 3)))
    log.save([(1, HardState(6, 1, 11), [Entry(6, i, data=b"data") for i in range(11, 14)], None)], sync=True)
    log.save([(2, HardState(1, 2, 0), [Entry(1, 1, data=b"x")], None)], sync=True)
    expected = seen(log)
    end = wal.append(19, b"\1\x63").offset  # an unacknowledged tail, so that the last synced byte is not the end
    wal.sync()
    wal.close()
    (path,) = (home / "wal").glob("*.wal")
    pristine = path.read_bytes()
    outcomes = {"corruption": 0, "damaged": 0, "equal": 0}
    for position in range(end):
        damaged = bytearray(pristine)
        damaged[position] ^= 0x10
        path.write_bytes(damaged)
        try:
            again = Wal(OsFiles(), str(home / "wal"), 4096, retainers=("raft",))
        except Corruption:
            outcomes["corruption"] += 1
            continue
        try:
            reread = RaftLog.open(again)
            if reread.damaged():
                outcomes["damaged"] += 1
            else:
                assert seen(reread) == expected, f"byte {position}"
                outcomes["equal"] += 1
        except Corruption:
            outcomes["corruption"] += 1
        finally:
            again.close(sync=False)
        for extra in (home / "wal").iterdir():
            if extra != path:
                extra.unlink()
    assert outcomes["corruption"] > end // 3, outcomes
