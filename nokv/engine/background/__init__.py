"""The work that runs beside the writers: flushes, compactions and the reclaiming of space.

Read `flusher.py` and `compactor.py` first. `nokv/engine/parts.py` assembles them.
"""
