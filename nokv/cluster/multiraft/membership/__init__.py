"""How a member of a single Raft group returns safely after its disk was lost, restored or copied.

The meta-root and the etcd server both use this package. Read `decide.py` first, which has the rules. `directory.py`
identifies a directory and detects copies. `driver.py` carries out the member's steps of rejoining, and `leader.py`
decides the leader's.
"""
