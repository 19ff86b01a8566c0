"""Runs a whole promotion: from a directory to a verified cluster, on this machine or on others.

This package combines the single steps of `nokv.admin.promotion` with the processes of `nokv.local`. Read `run.py`
first. `source.py` and `destination.py` prepare a move to other machines. The procedure reaches this machine only
through `ports.py`.
"""
