"""Fakes that follow the contracts of the real clock, disk, executor and network.

Read `files.py` first, whose disk loses unsynced data in a crash. `faults.py` injects errors into any disk. The
simulators in tests/sim run whole clusters on these fakes, and tests/unit/fakes tests the fakes themselves.
"""
