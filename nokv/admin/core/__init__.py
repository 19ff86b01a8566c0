"""The object through which every procedure reaches a cluster, reads its state, waits and reports.

Read `admin.py` first. `ports.py` declares what it needs from outside. `system.py` supplies that for commands, on
grpcio, and the simulator supplies its own.
"""
