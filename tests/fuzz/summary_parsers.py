"""Fuzz targets for the summaries that stores compute: a client's question, and a store's part."""

from binascii import crc32

from nokv._ext.cluster.command import PackedPairs, pack_reads, question_of, unpack_reads
from nokv._ext.typed.rows import encode_int
from nokv.api.schema.model import Definition, Field, Layout, Schema, Type
from nokv.api.schema.reading import FieldReads
from nokv.client.txn.reads import SCAN_ASKS
from nokv.cluster.keyspace import Keyspace
from nokv.cluster.mvcc.summaries import Question, add_part, decode_question, layout_of, part_of
from tests.fuzz.target import Target, put32, seal_tail

SPACE = Keyspace("sales", 256)
FIELDS = (
    Field("shop", "shop", Type("str", members=("a", "b"))),
    Field("at", "at", Type("datetime", is_optional=True), "null"),
    Field("price", "price", Type("decimal")),
    Field("weight", "weight", Type("float"), "1.5"),
)
SCHEMA = Schema(Layout("int", Type("int")), Layout("json", Type("record", fields=FIELDS)))
RECORDS = [b'{"shop":"a","price":"1.50"}', b'{"shop":"b","at":"2026-01-01T00:00:00Z","price":2,"weight":0.1}']
PAIRS = [(SPACE.wrap(encode_int(number)), record) for number, record in enumerate(RECORDS * 2)]
PAGE = PackedPairs(PAIRS)
PLANS = [FieldReads(SCHEMA).summary(field, ("shop", "at")) for field in ("price", "weight", "key")]


def _layout(plan) -> bytes:
    return layout_of(plan.source)


def questions() -> Target:
    def parse(data: memoryview) -> None:
        question = decode_question(bytes(data))
        assert decode_question(question.encode()) == question
        for has_values in (False, True):
            part_of(question, PackedPairs(PAIRS, keys_only=not has_values), has_values=has_values)

    def seal(data: bytearray) -> None:
        """Correct the checksum of the declaration, which is the third line."""
        parts = data.split(b"\n", 2)
        if len(parts) == 3 and len(parts[2]) > 4:
            put32(data, len(data) - 4, crc32(parts[2][:-4]))

    of_index = FieldReads(SCHEMA, index=Definition("shop", ("shop",), unique=True)).summary("key", "shop")
    corpus = [Question(SPACE.id, layout=_layout(plan)) for plan in PLANS]
    corpus += [Question(), Question(SPACE.id, 3, (b"a", None)), Question(SPACE.id, 3, (b"", b"z"), _layout(of_index))]
    return Target([question.encode() for question in corpus], parse, (0.5, 50, 1600), None, seal)


def groups() -> Target:
    def parse(data: memoryview) -> None:
        reads, all_gets = unpack_reads(bytes(data), b"", b"")
        if not all_gets and any(type(read) is tuple and read[3] & SCAN_ASKS for read in reads):
            assert len(reads) == 1
            assert question_of(bytes(data)) in bytes(data)

    return Target(
        [pack_reads([(b"a", b"z", 0, SCAN_ASKS)], Question().encode())], parse, (1, 100, 3200), None, seal_tail
    )


def parts() -> Target:
    def parse(data: memoryview) -> None:
        add_part(PLANS[0].begin(), PLANS[0].source, bytes(data))

    corpus = [part_of(Question(SPACE.id, layout=_layout(plan)), PAGE, has_values=True) for plan in PLANS]
    return Target(corpus, parse, (1, 100, 3200))
