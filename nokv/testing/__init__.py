"""Fakes that keep the real contracts: clock, disk, executor, network.

They are ours, and open to users. Read `files.py` first: its disk forgets what was not synced. `faults.py` makes any
disk fail. `sim` drives whole clusters with these fakes. The pytest fixtures `nokv_db`, `nokv_cluster` and `nokv_etcd`
need no import; they start real servers, and live in `nokv/local/pytest_plugin.py`.
"""
