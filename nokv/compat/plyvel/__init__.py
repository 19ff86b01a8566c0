"""The public API of plyvel 1.5 on NoKV: `import nokv.compat.plyvel as plyvel` runs an existing program.

Methods, semantics, exception classes and the texts of common errors are the same. A closed handle raises RuntimeError,
and comparators work (nokv/compat/order.py). docs/reference/plyvel.md lists all differences: the files (a LevelDB
directory must be imported), the numbers in properties and sizes, and two results of plyvel 1.5.1's iterators.

Options that tune LevelDB are checked as plyvel checks them. `write_buffer_size`, `lru_cache_size`, `block_size` and
`compression=None` are passed on, and the others have no counterpart. As in plyvel, a write without sync survives the
death of the process, and `write_batch(transaction=False)` in a `with` block writes even if the block raises.

The behaviour follows plyvel's documentation, https://plyvel.readthedocs.io/en/latest/api.html, and plyvel itself. Read
database.py first, which has DB, PrefixedDB and Snapshot.
"""

from nokv.compat.plyvel.batch import WriteBatch as WriteBatch
from nokv.compat.plyvel.database import DB
from nokv.compat.plyvel.database import PrefixedDB as PrefixedDB
from nokv.compat.plyvel.database import Snapshot as Snapshot
from nokv.compat.plyvel.directories import destroy_db, repair_db
from nokv.compat.plyvel.errors import CorruptionError, Error, IOError, IteratorInvalidError
from nokv.compat.plyvel.iterators import BaseIterator as BaseIterator
from nokv.compat.plyvel.iterators import Iterator as Iterator
from nokv.compat.plyvel.iterators import RawIterator as RawIterator

__all__ = ["DB", "CorruptionError", "Error", "IOError", "IteratorInvalidError", "destroy_db", "repair_db"]
__version__ = "1.5.1"
__leveldb_version__ = "1.22"
