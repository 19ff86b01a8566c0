"""The requests of the procedures that are running: repairs, and pauses of the automatic placement. Pure.

Each request has an *owner*, which names its work, such as the repair of one store. A procedure can change or withdraw
only its own request, and a repeated one takes over that of its interrupted run. The owner renews its request, so that
of an owner that has died expires.
"""

from collections.abc import Collection

from nokv.cluster.coordinator.repairs import RepairRequest
from nokv.errors import Busy, UsageError
from nokv.rpc.region import Region

REQUEST_NS = 30_000_000_000
"""A request expires after this time, unless its owner sends it again."""
OWNERS_MAX = 1024
"""Maximum number of owners of each kind of request. Another one is refused with Busy."""
OWNER_CHARACTERS_MAX = 200


class Requests:
    def __init__(self) -> None:
        self._repairs: dict[str, tuple[RepairRequest, int]] = {}  # by owner, with the time of its expiry
        self._pauses: dict[str, int] = {}  # the time of the expiry, by owner

    def set_repair(self, owner: str, request: RepairRequest | None, now_ns: int) -> None:
        """Record or renew the owner's request, or withdraw it if `request` is None."""
        if request is None:
            self._repairs.pop(owner, None)
        else:
            _check_owner(owner, self._repairs)
            self._repairs[owner] = request, now_ns + REQUEST_NS

    def set_pause(self, owner: str, now_ns: int, *, is_paused: bool) -> None:
        if is_paused:
            _check_owner(owner, self._pauses)
            self._pauses[owner] = now_ns + REQUEST_NS
        else:
            self._pauses.pop(owner, None)

    def expire(self, now_ns: int) -> None:
        self._repairs = {owner: (one, end_ns) for owner, (one, end_ns) in self._repairs.items() if now_ns < end_ns}
        self._pauses = {owner: end_ns for owner, end_ns in self._pauses.items() if now_ns < end_ns}

    @property
    def pause_placement(self) -> bool:
        """True while any request is in force, because a repair pauses the automatic placement too."""
        return bool(self._repairs or self._pauses)

    @property
    def replicas(self) -> int:
        """The number of voters that satisfies all repairs, or 0 if there is none."""
        return max((request.replicas for request, _ in self._repairs.values()), default=0)

    def successor_for(self, region: Region) -> int:
        """Return the store that a repair names for the region's next replica, or 0.

        A repair of one of the region's stores decides. Any repair decides for a region that only lacks replicas.
        """
        requests = [request for request, _ in self._repairs.values()]
        own = [request for request in requests if region.peer_on(request.leaving) is not None]
        return next((one.successor for one in own or requests if one.successor not in (0, *region.voter_stores())), 0)


def _check_owner(owner: str, owners: Collection[str]) -> None:
    if len(owner) > OWNER_CHARACTERS_MAX:
        raise UsageError(f"the name of an owner has at most {OWNER_CHARACTERS_MAX} characters")
    if owner not in owners and len(owners) >= OWNERS_MAX:
        raise Busy(f"{OWNERS_MAX} procedures have a request already")
