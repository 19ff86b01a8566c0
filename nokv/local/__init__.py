"""Processes on this machine, as a library: one server, or a whole cluster of them.

Owns: how a server runs as a process (`daemon.py`), the topology file, the processes of a local cluster and their
description in DIR/cluster.json (`LocalCluster`), starting again what died, a whole promotion on one machine, drills
(`drills.py`), and the demo. Does not own: what the processes do, how one directory is promoted (`nokv.migrate`), how
results are printed. Read `cluster.py` first.
"""
