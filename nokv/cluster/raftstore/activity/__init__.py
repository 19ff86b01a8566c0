"""Records of what clients do on a store, for the commands `hot`, `slow` and `blockers`. Read requests.py first.

The records are bounded and kept in memory, and no decision depends on them. They hold users' keys, so they must never
reach a log or a metric.
"""
