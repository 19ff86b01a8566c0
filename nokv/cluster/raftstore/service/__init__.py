"""The gRPC services of a store, and the diagnostics that they report. Read `kv.py` first."""
