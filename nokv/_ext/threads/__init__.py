"""Thread coordination that `threading` does not offer: GIL hand-off, group commit and yielding.

Read `gilhandoff.pyx` first.
"""
