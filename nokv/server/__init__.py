"""The start-up that all NoKV servers share: store, coordinator, meta-root, Redis, etcd and the dashboard.

It turns an object with `start`, `stop` and `stats` into a process that fits a deployment. It knows none of them.
Read `options.py` first (the checks before a start), then `daemon.py` (signals, readiness, the metrics port).
`config.py` lets every option come from the environment or a file, and `catalog.py` describes every metric.
"""
