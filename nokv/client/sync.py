"""The former import path of `nokv.client.blocking`, which pickled clients still name."""

from nokv.client.blocking import ClusterClient, ClusterSnapshot, ClusterTransaction, _unpickled

__all__ = ["ClusterClient", "ClusterSnapshot", "ClusterTransaction", "_unpickled"]
