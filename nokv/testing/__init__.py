"""Fakes for tests that follow the contracts of the real clock, disk, executor and network. Users may use them too.

Read `files.py` first, whose disk loses unsynced data in a crash. `faults.py` injects errors into any disk. The
simulators in tests/sim run whole clusters on these fakes. The pytest fixtures `nokv_db`, `nokv_cluster` and `nokv_etcd`
need no import; they start real servers, and are defined in `nokv/local/pytest_plugin.py`. `histories` has the checkers
of recorded histories, which the simulators and `nokv check-history` share.
"""
