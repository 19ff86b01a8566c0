"""The id of this process's cluster, which keeps processes of different clusters from talking to each other.

The id is created once in the rooted log (`ClusterNamed`). Every call between the cluster's processes carries it as
`CLUSTER_KEY` in its metadata; `client.py` adds it and `server.py` checks it. A call without an id is accepted, because
it comes from a process that has not learned the id yet.
"""

import re

from nokv.errors import WrongCluster

CLUSTER_KEY = "nokv-cluster"
INCARNATION_KEY = "nokv-incarnation"


def dated_id(random_part: str, time_ms: int) -> str:
    """Return the id of a cluster that was founded at this Unix time."""
    return f"{random_part}-{time_ms:x}"


def founded_ms(cluster_id: str) -> int:
    """Return the Unix time at which the cluster was founded, or 0 for an id of release 0.4.0 or earlier."""
    match = re.fullmatch(r"[0-9a-f]{16}-([0-9a-f]{1,11})", cluster_id)
    return 0 if match is None else int(match[1], 16)


class ClusterId:
    """The cluster id, or "" until it is known. A process's servers and channels share it. Any thread may read it."""

    __slots__ = ("value",)

    def __init__(self, value: str = "") -> None:
        self.value = value

    def learn(self, cluster_id: str) -> None:
        """Record an id from the rooted log or a coordinator. Raise WrongCluster if a different one is known."""
        if cluster_id and cluster_id != self.value:
            if self.value:
                raise WrongCluster(f"that is cluster {cluster_id}; this process belongs to cluster {self.value}")
            self.value = cluster_id

    def refusal(self, theirs: str) -> str:
        """Return the reason for refusing a caller from the cluster `theirs`, or "" if it is accepted."""
        if not theirs or not self.value or theirs == self.value:
            return ""
        return f"this is cluster {self.value}, you are of cluster {theirs}"
