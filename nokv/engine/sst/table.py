"""Names tables, and opens them through the file port. `writing.py` writes them."""

from nokv._ext.sst.blockcache import BlockCache
from nokv._ext.sst.table import Table
from nokv.engine.manifest.edit import FileMeta
from nokv.env.ports import Files
from nokv.errors import Corruption

SUFFIX = ".sst"
LOWEST_TRAILER = bytes(8)  # a seek to a key with this ending finds the first entry of that key, or a later key


def join(directory: str, name: str) -> str:
    return f"{directory}/{name}" if directory else name


def table_name(number: int) -> str:
    return f"{number:06d}{SUFFIX}"


def table_number(name: str) -> int | None:
    stem = name.removesuffix(SUFFIX)
    return int(stem) if stem != name and len(stem) >= 6 and stem.isascii() and stem.isdigit() else None


def open_table(files: Files, path: str, cache: BlockCache, meta: FileMeta | None = None) -> Table:
    """Open a table. Raise Corruption if it is missing, incomplete, or not the one that `meta` describes."""
    try:
        data = files.map_file(path)
    except FileNotFoundError:
        raise Corruption(
            "a table that the manifest names is missing", path=path, hint="restore the file; nothing was changed"
        ) from None
    return Table(data, path, cache, meta=meta, global_sequence=None if meta is None else meta.global_sequence)
