"""Redis' RDB format (docs/internals/formats/rdb.md), for import, export, DUMP and RESTORE.

`reader.py` and `writer.py` handle the format, `loading.py` and `dumping.py` the stored keys, and `remote.py` the
connection to a running Redis. Read `keys.py` first: it defines the values that they pass to each other.
"""
