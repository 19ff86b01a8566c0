"""Moving rows into and out of a store: file formats, other databases, and bulk access to directories and clusters.

Read `bulk.py` first.
"""
