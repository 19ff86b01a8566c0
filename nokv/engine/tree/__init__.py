"""The live tables and value files of a directory, and the operations on all of them. Read `versions.py` first."""
