"""The layers of the product, which tests/test_layers.py enforces."""

# Bottom row first. Folders of one row are siblings and never import each other.
ROWS: tuple[frozenset[str], ...] = (
    frozenset({"_version", "errors", "_ext.runtime"}),
    frozenset({"_ext.typed"}),
    frozenset({"_ext.threads", "pb", "api"}),
    frozenset({"_ext.base"}),
    frozenset({"_ext.memtable", "_ext.wal", "_ext.sst"}),
    frozenset({"_ext.read"}),
    frozenset({"_ext.db"}),
    frozenset({"_ext.shared"}),
    frozenset({"env", "_ext.rpc", "_ext.redis", "_ext.text"}),  # the real files are compiled classes
    frozenset({"engine", "rpc"}),
    frozenset({"aio", "server", "cluster.raft", "cluster.control", "cluster.keyspace", "cluster.timestamps"}),
    frozenset({"_ext.cluster", "cluster.keytext", "cluster.release"}),
    frozenset({"cluster.multiraft", "cluster.mvcc"}),
    frozenset({"cluster.metaroot"}),
    frozenset({"cluster.coordinator"}),
    frozenset({"cluster.clients"}),
    frozenset({"cluster.raftstore", "admin.core"}),
    frozenset({"client", "admin.maintenance", "testing"}),
    frozenset({"cache", "admin.promotion"}),
    frozenset({"compat", "gateways.grpc", "gateways.redis", "gateways.etcd"}),
    frozenset({"backup"}),
    frozenset({"local"}),  # a promotion verifies its data with `backup.transfer`
    frozenset({"dashboard"}),  # starts and stops the processes of `local`
    frozenset({"cli"}),  # the leaf that wires everything together
    frozenset({"nokv_shell"}),  # runs the commands of `cli`, so that both give one answer
)
