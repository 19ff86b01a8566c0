"""Serves the watchers of a store's regions from an index of commits. Read `watchers.py` first."""
