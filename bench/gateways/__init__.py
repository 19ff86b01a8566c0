"""Benchmarks of the Redis server and of `nokv grpc`. Start with `redis_gateway.py`."""
