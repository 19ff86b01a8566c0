"""Simulators that run whole Raft groups and clusters in one thread and virtual time, from one seed.

They inject network and disk faults, and check invariants after every event. Planted bugs prove that the checks work.
The fakes of single interfaces are in `tests/support/fakes`. Read `raft.py` first, which
`python -m tests.sim raft --seeds 0:200` runs.
"""
