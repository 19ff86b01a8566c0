"""A directory with a declared family joins only a cluster whose stores can read its fence."""

import pytest

import nokv
from nokv.admin.core.state import ClusterState
from nokv.env.files import OsFiles
from nokv.local.promote.destination import check_declarations
from nokv.pb.coordinator_pb2 import CoordinatorStatusResponse, StoreStats, StoreView


def test_a_store_of_the_previous_release_keeps_only_a_declared_directory_out(tmp_path):
    def check(*versions):
        stores = {number: StoreView(stats=StoreStats(version=version)) for number, version in enumerate(versions, 1)}
        check_declarations(ClusterState("", CoordinatorStatusResponse(), stores, []), str(tmp_path), OsFiles())

    with nokv.open(tmp_path) as db:
        db.family("issues", create=True)
    check("0.11.0", "")
    with nokv.open(tmp_path) as db:
        db.family("nokv:records", create=True).put(b"dissues", b"{}")
    check("0.11.0", "0.11.0")
    with pytest.raises(nokv.PreconditionFailed, match="'issues' is declared, and store 2"):
        check("0.11.0", "")
