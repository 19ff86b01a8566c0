"""The Redis server process: connections, blocked clients, subscriptions and background work.

Read `listener.py` first.
"""
