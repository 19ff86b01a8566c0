"""How Redis data types are stored as ordered rows. Read docs/internals/formats/redis.md, then `layout.py`."""
