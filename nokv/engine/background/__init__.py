"""The work that runs beside the writers: flushes, compactions and the reclaiming of space.

Read `parts.py` first, which assembles the parts of a writable database.
"""
