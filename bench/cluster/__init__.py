"""Benchmarks of a cluster, most of them beside etcd. Start with `throughput.py`."""
