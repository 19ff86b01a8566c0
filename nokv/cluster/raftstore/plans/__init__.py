"""The decisions about regions and replicas, and the encoding of the Raft entries that carry them out. Pure.

Read `split.py` first, which is the shortest change of a region.
"""
