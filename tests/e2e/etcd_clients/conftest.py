"""Our server and a real etcd, side by side."""

from collections.abc import Iterator

import pytest

from nokv.local.etcd import EtcdThread
from tests.support.etcd_peer import real_etcd


@pytest.fixture(scope="module")
def both(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[str, str]]:
    """Yield our address and etcd's. A test must make the same changes in both, so that their revisions stay equal."""
    with real_etcd(tmp_path_factory.mktemp("theirs")) as theirs, EtcdThread(tmp_path_factory.mktemp("ours")) as ours:
        yield ours.address, theirs
