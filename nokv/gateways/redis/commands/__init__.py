"""The commands, with one file for each group. `registry.py` lists them.

A command checks its arguments in the order of Redis 7.0, so that a request with two mistakes gets the same error.
"""
