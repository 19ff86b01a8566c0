"""What a writer that was killed has acknowledged, and what its directory may hold."""

import os
import sys
from collections.abc import Iterator

import nokv
from tests.crash.stress import FAMILIES, State, apply, contents, operation
from tests.support.sanitizer import without_leaks

SEED = int(os.environ.get("NOKV_TEST_SEED", "7"))


class Expected:
    """The expected contents of the directory: the state after each thread's last acknowledged write."""

    def __init__(self, seed: int, threads: int) -> None:
        self.seed = seed
        self.next = [0] * threads
        self.states: list[State] = [{} for _ in range(threads)]

    def acknowledge(self, me: int, number: int) -> None:
        while self.next[me] <= number:
            apply(self.states[me], operation(self.seed, me, self.next[me]))
            self.next[me] += 1

    def check(self, db: nokv.DB) -> None:
        """Check the database. Each thread's write in flight may be either fully present or absent."""
        for me, state in enumerate(self.states):
            found = contents(db, me)
            if found == state:
                continue
            after, number = dict(state), self.next[me]
            while after == state:  # the first one that writes something new
                apply(after, operation(self.seed, me, number))
                number += 1
            missing = {place: state[place][:20] for place in state.keys() - found.keys()}
            others = {place: found[place][:20] for place in found if state.get(place) != found[place]}
            if found != after:  # With -v, an assert statement would spend minutes on a diff of the two.
                raise AssertionError(f"thread {me} before {self.next[me]}: missing {missing}, other {others}")
            self.states[me], self.next[me] = after, number

    def check_all(self, path: str, options: dict[str, object]) -> None:
        with nokv.open(path, families=FAMILIES[1:], **options) as db:  # type: ignore[arg-type]
            self.check(db)
            assert db.verify().damaged == ()
            assert sum(1 for _ in db.scan()) == sum(not name for state in self.states for name, _ in state)


def environment() -> dict[str, str]:
    return {**without_leaks(), "PYTHONPATH": os.pathsep.join(p for p in sys.path if p)}


def acknowledgements(lines: Iterator[bytes]) -> Iterator[tuple[int, int]]:
    for line in lines:
        if line[:1].isdigit() and line.endswith(b"\n"):
            me, number = line.split()
            yield int(me), int(number)
