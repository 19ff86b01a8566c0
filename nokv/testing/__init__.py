"""Checks what a test has recorded. `histories` has the checkers, which the simulators and `nokv check-history` share.

The pytest fixtures `nokv_db`, `nokv_cluster` and `nokv_etcd` need no import. They start real servers, and are defined
in `nokv/local/pytest_plugin.py`.
"""
