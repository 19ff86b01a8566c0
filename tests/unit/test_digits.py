"""Characters such as "²" are digits for `str.isdigit`, but `int` cannot parse them."""

import pytest

from nokv.cli.commands.cluster import root_member
from nokv.cli.commands.servers import planes
from nokv.cli.target import parse_peers
from nokv.compat.diskcache import Cache
from nokv.errors import UsageError


@pytest.mark.parametrize(
    "parse",
    [
        pytest.param(lambda: parse_peers(("²=127.0.0.1:2380",), "--peer"), id="peer"),
        pytest.param(lambda: root_member._run([], "table", "add", "²"), id="member"),
        pytest.param(lambda: planes._limits_for_tests(["limit"]), id="limit"),
    ],
)
def test_a_superscript_is_not_a_number(parse, monkeypatch) -> None:
    monkeypatch.setenv("NOKV_STORE_OPTIONS", "limit=²")
    with pytest.raises(UsageError, match="is not"):
        parse()


def test_a_key_with_a_superscript_is_not_an_item_of_a_queue(tmp_path) -> None:
    with Cache(tmp_path / "cache") as cache:
        cache["jobs-50000000000000²"] = "other"
        key = cache.push("job", prefix="jobs")
        assert cache.pull(prefix="jobs") == (key, "job")
