"""Runs a cluster, or one machine's part of it, as processes on this machine.

This package holds the topology file, the processes of a local cluster and their description in DIR/cluster.json, the
restarting of dead processes, and fault drills. Start with `cluster.py`. For several machines, `site.py` writes their
folders, `machine.py` plans the processes of one, and `changes.py` adds and removes machines. The subpackage `promote`
runs the steps of `nokv.admin.promotion` with these processes. `nokv.cli` prints the results.
"""
