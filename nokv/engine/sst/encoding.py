"""Chooses how a new table of format 4 stores its records: with which dictionary, and whether as deltas.

To *pack* a value is to compress it on its own, with the table's dictionary if there is one. The *packed share* of some
values is their size after packing, divided by their size before.

Training takes tens of milliseconds, and a compaction copies a packed value unchanged if its output has the same
dictionary. Both favour keeping a dictionary, so a new one replaces it only if it is clearly better. A directory with
uniform values ends up with a single dictionary, and each value is compressed once.

If values are small after packing, headers, keys and the hash index would take most of the table, so the records are
stored as deltas. With "zstd", whole groups are compressed, and each compaction trains a dictionary for its output.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from nokv._ext.base.merge import OwnedCursor
from nokv._ext.read.version import Version
from nokv._ext.sst.dictionary import DIGEST_SIZE, Dictionary, Sample, count_values
from nokv._ext.sst.groupwriter import sample_groups
from nokv._ext.sst.packqueue import PackQueue
from nokv._ext.sst.table import Table
from nokv.engine.sst.options import LsmOptions

NO_LIMIT = 1 << 31  # larger than any value
SAMPLE_BYTES_MIN = 2 << 10
SAMPLE_BYTES_MAX = 896 << 10
SAMPLE_DIVISOR = 8  # a sample has at most one in this many bytes of the values
SAMPLE_RUN_BYTES = 4 << 10  # a compaction samples runs of consecutive values of this size
# For a sample this large, a quick trial training (the pilot) first shows whether the full one is worth its time.
PILOT_SAMPLE_BYTES_MIN = 512 << 10
GAIN_MIN = 0.05  # the share of the size that a new dictionary must save
CANDIDATES_MAX = 3  # a compaction compares at most this many dictionaries of its inputs

# A flush trains a new dictionary in each of these three cases.
RETRAIN_GROWTH = 8  # the last sample was small, and the total of the flushed values has since grown by this factor
RETRAIN_BYTES = 1 << 30  # this many bytes of values have been flushed since the last training
DRIFT = 0.15  # the mean size or the packed share of the values has changed by this fraction

SYMBOLS_BYTES_MAX = 4095  # longer values are packed without a dictionary (a table of symbols)
DELTAS_STORED_BYTES_MAX = 32  # records become deltas if the mean packed value has at most this size
DELTAS_ZSTD_BYTES_MAX = 128  # with zstd, they become deltas if the mean uncompressed value has at most this size

ZSTD_DICTIONARY_DIVISOR = 128  # the size of a zstd dictionary is the input of one output table divided by this
ZSTD_DICTIONARY_BYTES_MIN = 2 << 10  # a smaller dictionary is not trained at all
ZSTD_DICTIONARY_BYTES_MAX = 110 << 10
ZSTD_BYTES_PER_SAMPLE = 80  # one group of records is sampled for each this many bytes of the dictionary


class Encoding(NamedTuple):
    """Selects table format 4. Without a dictionary, packing only removes repetition within each value."""

    dictionary: Dictionary | None = None
    deltas: bool = False
    zstd_dictionary: bytes = b""
    queue: PackQueue | None = None  # values that another thread packs for the table

    def takes_packed_values(self, compression: str) -> bool:
        """Return True if a table with this compression can take values that are packed already."""
        return compression not in ("none", "zstd") and not self.deltas

    def needs_packing(self, options: LsmOptions, entry_bytes: float) -> bool:
        """Return True if a flush of entries with this mean size can use values that another thread has packed."""
        if self.deltas and entry_bytes > SYMBOLS_BYTES_MAX:  # the records are references, and the value file takes them
            return self._replace(deltas=False).takes_packed_values(options.upper_compression)
        return self.takes_packed_values(options.upper_compression)

    def cursor(self, inputs: Version, options: LsmOptions, compression: str) -> OwnedCursor:
        """Return a cursor over `inputs` that does not unpack the values which the output can copy."""
        if not self.takes_packed_values(compression):
            return inputs.cursor()
        digest = bytes(DIGEST_SIZE) if self.dictionary is None else self.dictionary.digest
        return inputs.cursor(digest, _table_value_bytes_max(options))


def _table_value_bytes_max(options: LsmOptions) -> int:
    """Return the size of the largest value that stays in a table."""
    return (options.value_file_threshold or NO_LIMIT) - 1


def _symbols_bytes_max(options: LsmOptions) -> int:
    """Return the size of the largest value that is packed with a dictionary."""
    return min(_table_value_bytes_max(options), SYMBOLS_BYTES_MAX)


def _with_deltas(stored_bytes: float, values: int) -> bool:
    """Return True if this many `values`, with this total size after packing, are small enough for deltas."""
    return stored_bytes <= DELTAS_STORED_BYTES_MAX * values


class _ValueProfile(NamedTuple):
    """The properties of a flush's values by which a change of the data is noticed."""

    mean_bytes: float
    packed_share: float


class FlushEncodings:
    """Remembers the encoding of a directory's flushes. Only one flush runs at a time."""

    def __init__(self, options: LsmOptions) -> None:
        self._options = options
        self._encoding = Encoding()
        self._flushed_bytes = 0  # the total size of the values of all flushes
        self._train_at_bytes = 0  # a flush trains once `_flushed_bytes` has reached this
        self._expected: _ValueProfile | None = None  # the profile of the first flush after the last training

    def choose(self, source: OwnedCursor, on_training: Callable[[], None]) -> Encoding:
        """Return the encoding for the entries of `source`. This may move the cursor.

        `on_training` is called before a dictionary is trained.
        """
        compression = self._options.upper_compression
        if compression in ("none", "zstd"):
            return Encoding()
        if self._flushed_bytes < self._train_at_bytes:
            return self._encoding
        bytes_max = _symbols_bytes_max(self._options)
        # `total` is the size of the values that a dictionary can pack, and `other_bytes` that of the rest.
        values, total, other_bytes = count_values(source, bytes_max, _table_value_bytes_max(self._options))
        size = _sample_bytes(total)
        if not size:
            return Encoding(deltas=_with_deltas(total + other_bytes, values))

        # Train on a sample, and keep the present dictionary unless the new one is clearly better.
        on_training()
        sample = Sample(bytes_max)
        sample.take_evenly(source, total // size, size)
        kept = [] if self._encoding.dictionary is None else [self._encoding.dictionary]
        dictionary = _best(sample, kept, total, tables=1, train=True)
        stored = total * sample.packed_share(dictionary) + other_bytes
        self._encoding = Encoding(dictionary, deltas=_with_deltas(stored, values))

        # Schedule the next training. It comes sooner after a small sample, which may not have been typical.
        done = self._flushed_bytes + total
        self._train_at_bytes = done + RETRAIN_BYTES
        if size < SAMPLE_BYTES_MAX:
            self._train_at_bytes = min(done * RETRAIN_GROWTH, self._train_at_bytes)
        self._expected = None
        return self._encoding

    def observe(self, properties: Mapping[str, Any]) -> None:
        """Take note of the table that a flush has written. If its values have changed, the next flush trains."""
        raw = properties["value_bytes"]
        self._flushed_bytes += raw
        if not _sample_bytes(raw):
            return
        values = properties["entries"] - properties["deletes"]
        observed = _ValueProfile(mean_bytes=raw / values, packed_share=properties["stored_value_bytes"] / raw)
        if self._expected is None:
            self._expected = observed
        elif any(abs(now - before) > DRIFT * before for now, before in zip(observed, self._expected, strict=True)):
            self._train_at_bytes = 0


def merge_encoding(inputs: Version, options: LsmOptions, compression: str) -> Encoding:
    """Return the encoding for the output of a compaction of `inputs`."""
    if compression == "none":
        return Encoding()
    tables = [table for level in inputs.levels for table in level]
    total = sum(map(_value_bytes, tables))
    values = sum(table.properties["entries"] - table.properties["deletes"] for table in tables)
    outputs = 1 + sum(table.meta.size for table in tables) // options.table_bytes
    if compression == "zstd":
        deltas = total <= DELTAS_ZSTD_BYTES_MAX * values
        zstd_dictionary = _train_zstd(inputs, tables, outputs, options, deltas=deltas)
        return Encoding(deltas=deltas, zstd_dictionary=zstd_dictionary)
    size = _sample_bytes(total)
    if not size:
        return Encoding(deltas=_with_deltas(total, values))

    # The candidates are the dictionaries with which the inputs have packed the most bytes.
    packed = [table for table in tables if table.properties["codec"] == "symbols"]
    weights: Counter[bytes] = Counter()
    for table in packed:
        weights[table.properties["dictionary"]] += _value_bytes(table)
    owners = {table.properties["dictionary"]: table for table in packed}
    most_used = (owners[digest].dictionary() for digest, _ in weights.most_common(CANDIDATES_MAX))
    kept = [dictionary for dictionary in most_used if dictionary is not None]
    # Train if no input had a comparable sample, or if the compaction is so large that the time does not matter.
    largest_earlier_sample = _sample_bytes(max(map(_value_bytes, packed), default=0))
    train = size >= 2 * largest_earlier_sample or total >= RETRAIN_BYTES // 2
    stored: float = sum(table.properties["stored_value_bytes"] for table in packed)
    if len(weights) == 1 and len(packed) == len(tables) and not train:  # all inputs agree, so no sample is needed
        return Encoding(kept[0] if kept else None, deltas=_with_deltas(stored, values))

    # Compare the candidates, and perhaps a new dictionary, on a sample of all inputs.
    sample = Sample(_symbols_bytes_max(options))
    starts = _sample_starts(tables, _value_bytes, max(size // SAMPLE_RUN_BYTES, 1))
    sample.take_at(inputs.cursor(), starts, size // len(starts))
    dictionary = _best(sample, kept, total, tables=outputs, train=train or len(weights) > CANDIDATES_MAX)
    unpacked_bytes = total - sum(weights.values())  # the values of the inputs that are not packed yet
    stored += unpacked_bytes * sample.packed_share(dictionary)
    return Encoding(dictionary, deltas=_with_deltas(stored, values))


def _train_zstd(inputs: Version, tables: Sequence[Table], outputs: int, options: LsmOptions, *, deltas: bool) -> bytes:
    """Return a dictionary for the groups of a compaction's output. It is empty if there is too little data."""
    try:
        import zstandard
    except ImportError:  # The system's libzstd can write the tables all the same.
        return b""
    input_bytes_per_output = sum(table.meta.size for table in tables) // outputs
    size = min(input_bytes_per_output // ZSTD_DICTIONARY_DIVISOR, ZSTD_DICTIONARY_BYTES_MAX)
    if size < ZSTD_DICTIONARY_BYTES_MIN:
        return b""
    starts = _sample_starts(tables, lambda table: table.properties["raw_bytes"], size // ZSTD_BYTES_PER_SAMPLE)
    groups = sample_groups(inputs.cursor(), starts, deltas=deltas)
    try:
        # With its segment and match lengths `k` and `d` given, the trainer skips its slow search for them.
        return zstandard.train_dictionary(size, list(groups), k=200, d=8, level=options.zstd_level).as_bytes()
    except zstandard.ZstdError:  # the sample has too few groups, or nothing that repeats
        return b""


def _value_bytes(table: Table) -> int:
    """Return the size of a table's values. Formats 1 and 2 only record it together with the keys."""
    return int(table.properties["value_bytes"] if table.properties["groups"] else table.properties["raw_bytes"])


def _sample_bytes(value_bytes: int) -> int:
    """Return the size of the sample for this many bytes of values, or 0 if they are too few for a dictionary."""
    size = min(value_bytes // SAMPLE_DIVISOR, SAMPLE_BYTES_MAX)
    return size if size >= SAMPLE_BYTES_MIN else 0


def _sample_starts(tables: Sequence[Table], weight: Callable[[Table], int], count: int) -> list[bytes]:
    """Return about `count` sorted keys that are spread over the tables by their weights, whose sum is not 0."""
    starts = []
    total = sum(map(weight, tables))
    passed = 0
    for table in tables:
        before = passed
        passed += weight(table)
        share = passed * count // total - before * count // total  # rounded so that the shares add up to `count`
        if share:
            ends = table.outline(b"", b"", share) if share > 1 else []
            starts += [table.meta.smallest, *(key for key, _ in ends[:-1])]
    return sorted(starts)


def _best(sample: Sample, kept: Iterable[Dictionary], total: int, *, tables: int, train: bool) -> Dictionary | None:
    """Return the dictionary with which `total` bytes of values take the least room in this many tables.

    The candidates are no dictionary, those in `kept`, and with `train` a new one. Each table stores a copy of it."""

    def size_with(dictionary: Dictionary | None) -> float:
        return total * sample.packed_share(dictionary) + (tables * len(dictionary.encode()) if dictionary else 0)

    best = None
    best_size = size_with(None)
    for dictionary in kept:  # the most used one comes first, and wins unless another is clearly better
        size = size_with(dictionary)
        if size < best_size * (1 - GAIN_MIN):
            best = dictionary
            best_size = size
    size_to_beat = best_size * (1 - GAIN_MIN)
    # If no known dictionary helps, the values may be incompressible. A quick pilot then saves the full training.
    if train and best is None and sample.size >= PILOT_SAMPLE_BYTES_MIN:
        train = size_with(sample.train(pilot=True)) < size_to_beat
    if train:
        trained = sample.train()
        if size_with(trained) < size_to_beat:
            return trained
    return best
