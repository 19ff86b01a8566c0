import subprocess
import sys

PROGRAM = """
import contextlib, gc, random, signal
from nokv.engine.access import Access, is_held

signal.signal(signal.SIGALRM, signal.default_int_handler)
access = Access("data", read_only=False, calls=None)

def work():
    while True:
        with access.write, access.handles:
            assert is_held(access.write)

for _ in range(300):
    with contextlib.suppress(KeyboardInterrupt):
        signal.setitimer(signal.ITIMER_REAL, random.uniform(1e-5, 1e-4))
        work()
    assert not is_held(access.write) and not is_held(access.handles) and gc.isenabled()

with contextlib.ExitStack() as stack:
    stack.enter_context(access.write)
    assert is_held(access.write)
assert not is_held(access.write)
"""


def test_an_interrupt_leaves_no_lock_held():
    """With plain locks, about a third of the interrupts do on Python 3.14."""
    subprocess.run([sys.executable, "-c", PROGRAM], check=True)
