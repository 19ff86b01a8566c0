"""One replica of one region: its Raft group, its applier, and its queues of reads and writes.

Read `peer.py` first, then `request_queue.py` and `applier.py`.
"""
