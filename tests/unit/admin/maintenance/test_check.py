"""`nokv region check` compares all replicas at the same point in the log."""

import threading
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest

from nokv.admin.core.system import connect_admin
from nokv.admin.maintenance import check
from nokv.admin.maintenance.facts import Facts
from nokv.cluster.clients.store import RegionDigest
from nokv.pb import admin_pb2, admin_pb2_grpc
from nokv.rpc.region import Peer, Region


def test_the_last_write_reaches_a_follower_after_the_first_question(monkeypatch: pytest.MonkeyPatch) -> None:
    follower = iter([6])

    async def ask(_admin: object, _stores: object, _region_id: int, ahead: int) -> list[check._Answer]:
        if ahead:
            return [check._Answer(store, error="has not come to that entry") for store in (1, 2)]
        return [check._Answer(store, RegionDigest("d", 1, 1, at)) for store, at in ((1, 7), (2, next(follower, 7)))]

    monkeypatch.setattr(check, "_ask", ask)
    assert (
        connect_admin().run(check._check, Facts(0), Region(1, peers=(Peer(101, 1), Peer(201, 2))))["state"] == "equal"
    )


@pytest.mark.parametrize("answers", [True, False])
def test_a_digest_is_awaited_while_its_store_answers(monkeypatch: pytest.MonkeyPatch, answers: bool) -> None:
    probed = threading.Event()

    class SlowDigestServicer(admin_pb2_grpc.AdminServicer):
        def RegionDigest(self, request, context):
            assert context.time_remaining() > 3600 and probed.wait(60)
            return admin_pb2.RegionDigestResponse(digest="d")

        def RegionStatus(self, request, context):
            if not answers:
                context.abort(grpc.StatusCode.UNAVAILABLE, "gone")
            probed.set()
            return admin_pb2.RegionStatusResponse()

    monkeypatch.setattr(check, "PROBE_EVERY_S", 0.01)
    with ThreadPoolExecutor(2) as pool:
        server = grpc.server(pool)
        admin_pb2_grpc.add_AdminServicer_to_server(SlowDigestServicer(), server)
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        try:
            (answer,) = connect_admin().run(check._ask, {1: f"127.0.0.1:{port}"}, 1, 0)
        finally:
            probed.set()
            server.stop(0).wait()
    assert answer.digest == RegionDigest("d", 0, 0, 0) if answers else "gone" in answer.error
