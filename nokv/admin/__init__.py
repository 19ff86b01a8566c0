"""The work that an operator does on a cluster.

`core` has the object on which every procedure runs. `promotion` turns a directory into a cluster. `maintenance` reports
on a running cluster, and repairs and upgrades it. None starts a process: `nokv.local` does that, and `nokv.cli` prints
the results.
"""
