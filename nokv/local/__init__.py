"""Runs a cluster, or one machine's part of it, as processes on this machine.

This package holds the topology file, the processes of a local cluster and their description in DIR/cluster.json, the
restarting of dead processes, and fault drills. The promotion of a directory is in `nokv.local.promote`, and the
printing of results in `nokv.cli`. Start with `cluster.py`. For several machines, `site.py` writes their folders, and
`machine.py` plans the processes of one.
"""
