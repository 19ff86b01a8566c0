"""The clients of the control services: the coordinator, a store's admin service and the meta-root.

Each service has one client, which builds the requests and decodes the responses: `coordinator.py`, `store.py` and
`nokv/cluster/metaroot/client.py`. The last one is in a lower layer because meta-roots use it to call each other. A
client sends its calls through a `Dispatcher` (`nokv/rpc/callers.py`), so servers, simulators and commands all share it.

Procedures run these clients on grpcio (`nokv/admin/core/system.py`). docs/internals/architecture.md explains why
servers do not.
"""
