"""Benchmarks of declared families in a directory: three whole programs, the indexes, and the cost of a declaration."""
