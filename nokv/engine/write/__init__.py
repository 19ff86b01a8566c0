"""The parts of the write path that are not compiled: making room, slowing writers down, and the periodic sync.

Read `writer.py` first.
"""
