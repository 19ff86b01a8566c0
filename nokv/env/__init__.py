"""The ports through which NoKV reaches the clock, randomness, files and threads, and their real implementations.

`ports.py` has the `typing.Protocol` contracts. `clock.py`, `files.py` and `executor.py` implement them on the operating
system, and `whole.py` replaces files atomically. The network port is in `nokv.cluster.multiraft`, because it carries
Raft messages. The test implementations (CrashFiles, FaultFiles, FakeClock, StepExecutor) are in `tests/support/fakes`.
Read `ports.py` first.
"""

from nokv.env.ports import Clock, Executor, Files, LogFile, SchedulingClock, WritableFile

__all__ = ["Clock", "Executor", "Files", "LogFile", "SchedulingClock", "WritableFile"]
