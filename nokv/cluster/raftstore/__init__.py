"""The regions on one store: their replicas, requests and data, the gRPC services, and the process around them.

This package keeps each region's local state, which only apply and bootstrap advance. Cluster metadata belongs to the
meta-root. Its files and folders are layers, which docs/internals/execution.md shows. Read `store.py` first, then
`replica/peer.py`.
"""
