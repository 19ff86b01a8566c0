"""Fuzz targets for the claims of transactions with priority: a store's message, and a shared directory's table."""

from nokv._ext.base.crc32c import crc32c
from nokv.cluster.mvcc.claims import ClaimKind, ClaimMessage, decode_claim, encode_claim
from nokv.engine.shared.claims import Claim, decode_claims, encode_claims
from tests.fuzz.target import Target, put32, seal_tail

KEYS = [(b"", b"a"), (b"key", b"key\0"), (b"z", None)]


def messages() -> Target:
    def parse(data: memoryview) -> None:
        assert encode_claim(decode_claim(bytes(data))) == bytes(data)

    corpus = [encode_claim(ClaimMessage(7, 2000, KEYS, kind)) for kind in ClaimKind]
    corpus.append(encode_claim(ClaimMessage(1 << 60, 0, [])))
    return Target(corpus, parse, (1, 100, 3200), None, seal_tail)


def tables() -> Target:
    def parse(data: memoryview) -> None:
        claims = decode_claims(bytes(data))
        assert decode_claims(encode_claims(claims)) == claims

    def seal(data: bytearray) -> None:
        if len(data) >= 4:
            put32(data, 0, crc32c(data[4:]))

    corpus = [encode_claims([Claim(1, 2, 3, True, KEYS), Claim(4, 5, 6, False, KEYS[:1])]), encode_claims([])]
    return Target(corpus, parse, (1, 100, 3200), None, seal)
