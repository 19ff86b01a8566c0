"""A store's link to the control plane: its claim to its id, its heartbeats, and the repair of its replicas.

Read `link.py` first.
"""
