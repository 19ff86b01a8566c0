"""What the benchmarks share: the servers that they start, their clocks, and `manual.py`, which publishes tables."""
