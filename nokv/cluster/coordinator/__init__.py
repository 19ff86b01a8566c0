"""The coordinator: routing, heartbeats, timestamps, ids and scheduling, on a rebuildable view of the rooted truth.

The coordinator stores nothing durably, so all of its state may be lost at any time. Read `view.py` first.
"""
