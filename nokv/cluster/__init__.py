"""The three planes of a cluster, and the consensus and transaction code beneath them.

    metaroot/       the truth plane: the rooted log of stores, regions, fences and the lease
    coordinator/    the control plane: routes, timestamps, ids and schedules
    raftstore/      the execution plane: the regions of one store
    clients/        the clients with which servers and operators call the planes
    raft/           the consensus state machine; multiraft/ runs many groups of it on one log
    mvcc/           versions by timestamp, and the steps of a transaction

The modules beside these folders hold what the planes share, such as the layout of keys and of timestamps. Read
`raftstore/replica/peer.py` first. A program's connection to a cluster is in `nokv.client`.
"""
