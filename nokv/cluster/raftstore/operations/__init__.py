"""The changes of regions that a leader drives for operators, for the coordinator, or by itself.

Each one publishes a plan, proposes it, and waits for the result. Read `regions.py` first, then `publisher.py`.
"""
