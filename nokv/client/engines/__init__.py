"""The backends for `etcd://` and `tikv://` (docs/reference/client.md). Read `base.py` first.

They translate calls and errors. Keys and values are stored unchanged, so other clients of the server see the same
data."""
