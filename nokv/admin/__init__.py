"""The work that an operator does on a cluster.

`promotion` turns a directory into a cluster. `maintenance` reports on a running cluster, and repairs and upgrades it.
Neither starts a process: `nokv.local` does that, and `nokv.cli` prints the results.
"""
