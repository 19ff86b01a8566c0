"""Reads, measures, exports and deletes a region's data in the engine, without Raft. Read `views.py` first."""
