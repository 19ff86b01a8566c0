"""Splits, merges, membership changes and snapshots, as every replica of a region goes through them.

Read `changes.py` first. The parts that wait for the control plane are in `nokv.cluster.raftstore.operations`.
"""
