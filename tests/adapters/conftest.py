"""The adapters' tests need requirements/adapters.txt, so only `.ci/run adapters` runs them."""

import pytest

import nokv


def pytest_configure(config):
    # zarr's testing package uses this mark. Its own plugin, which would declare it, is not loaded.
    config.addinivalue_line("markers", "gpu: a test of zarr that needs a GPU")


@pytest.fixture(params=["directory", "shared", "cluster"])
def db(request, tmp_path):
    """An empty store of each kind."""
    if request.param == "cluster":
        handle = nokv.connect(request.getfixturevalue("nokv_cluster")(stores=1).coordinators, timeout_s=60)
    else:
        handle = nokv.open(tmp_path / "data", shared=request.param == "shared")
    with handle:
        yield handle
