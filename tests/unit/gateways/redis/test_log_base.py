"""`nokv redis import` of the base file of an append-only log, which lacks the later writes."""

import pytest

from tests.e2e.helpers.commands import call


@pytest.mark.parametrize("flag", [0, 1])
def test_only_the_base_of_a_log_needs_an_option(tmp_path, flag):
    file = tmp_path / "base.rdb"
    file.write_bytes(b"REDIS0010\xfa\x08aof-base\xc0%c\xfe\x00\x00\x01k\x01v\xff" % flag + bytes(8))
    done = call("redis", "import", file, "--workdir", tmp_path / "data")
    assert done.returncode == (4 if flag else 0)
    assert ("lacks all later writes" in done.stderr) == bool(flag)
    assert call("redis", "import", file, "--base-only", "--workdir", tmp_path / "base").returncode == 0
