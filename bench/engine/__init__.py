"""Benchmarks of the library on one directory, beside other embedded stores. Start with `real_data.py`."""
