"""The headers that a client writes are accepted by a server."""

import pytest

from nokv.rpc.http2.metadata import timeout_header, timeout_s


# A call with a round timeout has slightly less left when it begins, which must not be rounded up to nine digits.
@pytest.mark.parametrize(
    ("seconds", "header"),
    [(100_000 - 1e-5, "100000S"), (100_000_000 - 1e-5, "1666667M"), (6_000_000_000 - 1, "99999999H")],
)
def test_a_timeout_just_below_the_next_unit_has_eight_digits(seconds: float, header: str) -> None:
    assert timeout_header(seconds) == header
    assert timeout_s(header) >= seconds
