"""The demo, which `make demo` runs. `stages.py` says what it does, and `__main__.py` has its options."""
