"""The adapters' tests need requirements/adapters.txt, so only `.ci/run adapters` runs them."""

from __future__ import annotations

import pytest

import nokv


@pytest.fixture(params=["directory", "shared", "cluster"])
def db(request, tmp_path):
    """An empty store of each kind."""
    if request.param == "cluster":
        handle = nokv.connect(request.getfixturevalue("nokv_cluster")(stores=1).coordinators, timeout_s=60)
    else:
        handle = nokv.open(tmp_path / "data", shared=request.param == "shared")
    with handle:
        yield handle
