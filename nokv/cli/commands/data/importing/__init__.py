"""`nokv import`: store the rows of a file in a directory or a cluster. Read `command.py` first.

An import checks its options and its source first, so that a mistake creates no directory. A reader for the format
then yields batches of rows (`sources.py`). Only the whole file shows whether a key is repeated, so all rows are checked
before the first one is stored, and a refused file changes nothing (`loading.py`). With --keep-last, each batch is
stored as it arrives, unless the family is declared. Storing is not atomic, because a file may be larger than memory, so
an error says how many rows were stored.

The formats and the file handling are in `nokv.backup.transfer`. A foreign source is the directory of another engine:
LevelDB or RocksDB.
"""
