"""The client port's features on top of the core services: locks, elections, snapshots, JSON, health and metrics.

They keep no state, and call the services with their caller's permissions. Read `site.py` first.
"""
