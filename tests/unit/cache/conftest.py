import pytest

import nokv


@pytest.fixture
def cache(tmp_path):
    with nokv.Cache(tmp_path / "cache", size_limit=2 << 20) as cache:
        yield cache
