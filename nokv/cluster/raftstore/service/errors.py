"""The forms in which a store's services report an error: as the status of a call, or as the answer to one request."""

from typing import Any, NoReturn

import grpc

from nokv.errors import AmbiguousTimestamp, Claimed, EpochNotMatch, NoKVError, NotLeader
from nokv.pb import kv_pb2
from nokv.rpc.errors import kind_of, store_error_form
from nokv.rpc.region_wire import peer_to_pb, region_to_pb


async def abort(context: Any, error: NoKVError) -> NoReturn:
    """End the call with the error's status code. The error's name and the leader's address are sent as trailers."""
    name, status = store_error_form(error)
    trailers = [("nokv-error", name)]
    if isinstance(error, NotLeader) and error.address:
        trailers.append(("nokv-leader", error.address))
    details = str(error) + (f" ({error.hint})" if error.hint else "")
    await context.abort(grpc.StatusCode[status], details, tuple(trailers))
    raise AssertionError("abort returned")


def error_to_pb(error: NoKVError) -> kv_pb2.RegionError:
    """Convert an error into the answer to one request of a stream."""
    message = kv_pb2.RegionError(kind=kind_of(error).value, message=str(error))  # type: ignore[arg-type]
    if isinstance(error, NotLeader):
        message.not_leader.region_id = error.region_id
        message.not_leader.address = error.address
        if error.leader is not None:
            message.not_leader.leader.CopyFrom(peer_to_pb(error.leader))
    elif isinstance(error, EpochNotMatch):
        message.current_regions.extend(region_to_pb(region) for region in error.regions)
    elif isinstance(error, AmbiguousTimestamp):
        message.ambiguous = True
    elif isinstance(error, Claimed):
        message.claimed = True
    return message
