"""Converts regions, peers, stores and epochs to and from protobuf. Invalid input raises UsageError."""

from nokv.errors import UsageError
from nokv.pb import meta_pb2
from nokv.rpc.region import Boundary, Peer, PeerRole, Region, RegionEpoch, RegionState, Store, StoreState

KEY_BYTES_MAX = 1 << 16
TEXT_CHARS_MAX = 1024
PEERS_MAX = 64

_ROLE_TO_PB = {PeerRole.VOTER: meta_pb2.PEER_ROLE_VOTER, PeerRole.LEARNER: meta_pb2.PEER_ROLE_LEARNER}
_ROLE_FROM_PB = {int(v): k for k, v in _ROLE_TO_PB.items()}
_REGION_STATE_TO_PB = {
    RegionState.NEW: meta_pb2.REGION_STATE_NEW,
    RegionState.RUNNING: meta_pb2.REGION_STATE_RUNNING,
    RegionState.REMOVING: meta_pb2.REGION_STATE_REMOVING,
    RegionState.TOMBSTONE: meta_pb2.REGION_STATE_TOMBSTONE,
}
_REGION_STATE_FROM_PB = {int(v): k for k, v in _REGION_STATE_TO_PB.items()}
_BOUNDARY_FROM_PB = {int(boundary): boundary for boundary in Boundary}
_STORE_STATE_TO_PB = {
    StoreState.UP: meta_pb2.STORE_STATE_UP,
    StoreState.OFFLINE: meta_pb2.STORE_STATE_OFFLINE,
    StoreState.TOMBSTONE: meta_pb2.STORE_STATE_TOMBSTONE,
}
_STORE_STATE_FROM_PB = {int(v): k for k, v in _STORE_STATE_TO_PB.items()}


def checked_text(text: str, field: str) -> str:
    if len(text) > TEXT_CHARS_MAX:
        raise UsageError(f"{field} is longer than {TEXT_CHARS_MAX} characters")
    return text


def epoch_to_pb(epoch: RegionEpoch) -> meta_pb2.RegionEpoch:
    return meta_pb2.RegionEpoch(conf_version=epoch.conf_version, version=epoch.version)


def epoch_from_pb(message: meta_pb2.RegionEpoch) -> RegionEpoch:
    return RegionEpoch(message.conf_version, message.version)


def peer_to_pb(peer: Peer) -> meta_pb2.Peer:
    return meta_pb2.Peer(peer_id=peer.peer_id, store_id=peer.store_id, role=_ROLE_TO_PB[peer.role])


def peer_from_pb(message: meta_pb2.Peer) -> Peer:
    peer_id, store_id, role = message.peer_id, message.store_id, _ROLE_FROM_PB.get(message.role)
    if role is None:
        raise UsageError(f"peer {peer_id}: unknown role {message.role}")
    if not peer_id or not store_id:
        raise UsageError("a peer needs a peer id and a store id")
    return Peer(peer_id, store_id, role)


def region_to_pb(region: Region) -> meta_pb2.Region:
    return meta_pb2.Region(
        region_id=region.region_id,
        start_key=region.start_key,
        end_key=region.end_key,
        epoch=epoch_to_pb(region.epoch),
        peers=[peer_to_pb(p) for p in region.peers],
        state=_REGION_STATE_TO_PB[region.state],
        destination=region.destination,
        former_voters=region.former_voters,
        boundary=int(region.boundary),  # type: ignore[arg-type]  # Both enums have the same numbers.
    )


def region_from_pb(message: meta_pb2.Region) -> Region:
    """Validate and convert a region. Each field is read only once, because a view rebuild converts every region."""
    region_id, start_key, end_key = message.region_id, message.start_key, message.end_key
    state = _REGION_STATE_FROM_PB.get(message.state)
    if state is None:
        raise UsageError(f"region {region_id}: unknown state {message.state}")
    if (boundary := _BOUNDARY_FROM_PB.get(message.boundary)) is None:
        raise UsageError(f"region {region_id}: unknown boundary {message.boundary}")
    if not region_id:
        raise UsageError("a region needs a region id")
    if len(start_key) > KEY_BYTES_MAX or len(end_key) > KEY_BYTES_MAX:
        raise UsageError(f"region {region_id}: a bound is longer than {KEY_BYTES_MAX} bytes")
    peers, destination, former_voters = message.peers, message.destination, message.former_voters
    if max(len(peers), len(destination), len(former_voters)) > PEERS_MAX:
        raise UsageError(f"region {region_id}: more than {PEERS_MAX} peers")
    return Region(
        region_id,
        start_key,
        end_key,
        epoch_from_pb(message.epoch),
        tuple([peer_from_pb(p) for p in peers]),
        state,
        tuple(destination) if destination else (),
        tuple(former_voters) if former_voters else (),
        boundary,
    )


def current_region(message: meta_pb2.Region) -> tuple[Region, ...]:
    """Return the descriptor that came with an error as a 1-tuple. It is only a hint, so an invalid one gives ()."""
    try:
        return (region_from_pb(message),)
    except UsageError:
        return ()


def store_to_pb(store: Store) -> meta_pb2.Store:
    return meta_pb2.Store(store_id=store.store_id, address=store.address, state=_STORE_STATE_TO_PB[store.state])


def store_from_pb(message: meta_pb2.Store) -> Store:
    state = _STORE_STATE_FROM_PB.get(message.state)
    if state is None:
        raise UsageError(f"store {message.store_id}: unknown state {message.state}")
    if not message.store_id:
        raise UsageError("a store needs a store id")
    return Store(message.store_id, checked_text(message.address, "a store's address"), state)
