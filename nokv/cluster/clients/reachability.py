"""A store's record of the coordinators that it reaches, which it sends with its next heartbeat.

The coordinators use these records to decide which of them should hold the lease
(`nokv/cluster/coordinator/fitness.py`).
"""

import asyncio
from collections.abc import Mapping

from nokv.errors import NoKVError
from nokv.pb import coordinator_pb2 as pb
from nokv.rpc.callers import Dispatcher, unary

CHECK_TIMEOUT_S = 1.0


class CoordinatorReachability:
    """The coordinators that answered the last heartbeat. Use it on one event loop.

    A standby sends clients to the address that the holder advertises. If that is not one of the store's own addresses
    of the coordinators, the store calls it after each heartbeat, in the background.
    """

    def __init__(self, coordinators: Dispatcher) -> None:
        self._coordinators = coordinators
        self._answers: Mapping[str, pb.StoreHeartbeatResponse] = {}
        self._checks: dict[str, asyncio.Task[None]] = {}  # by advertised address
        self._id_at: dict[str, str] = {}  # advertised address -> the id of the coordinator that answers there, or ""

    def take_report(self) -> pb.ReachedCoordinators:
        """Return the record for a heartbeat. The next one is empty, unless `answered` is called in between."""
        report = pb.ReachedCoordinators(configured=len(self._coordinators.addresses))
        for answer in self._answers.values():
            at_advertised = self._is_at_advertised(answer)
            report.answered.add(
                id=answer.coordinator_id, reach=answer.reach, at_advertised=at_advertised, address=answer.address
            )
        self._answers = {}
        return report

    def answered(self, answers: Mapping[str, pb.StoreHeartbeatResponse]) -> None:
        """Record the answers to a heartbeat, by the address to which it was sent."""
        self._answers = answers
        advertised = {answer.address for answer in answers.values() if answer.address}
        unlisted = advertised.difference(self._coordinators.addresses)
        self._id_at = {address: name for address, name in self._id_at.items() if address in unlisted}
        for address in sorted(unlisted - self._checks.keys()):
            self._checks[address] = asyncio.create_task(self._check(address))

    def close(self) -> None:
        for check in list(self._checks.values()):
            check.cancel()

    def _is_at_advertised(self, answer: pb.StoreHeartbeatResponse) -> bool:
        """Return True if the coordinator also answers at the address that it advertises, or is not checked yet."""
        if answer.address in self._coordinators.addresses:
            there = self._answers.get(answer.address)
            return there is not None and there.coordinator_id == answer.coordinator_id
        return self._id_at.get(answer.address, answer.coordinator_id) == answer.coordinator_id

    async def _check(self, address: str) -> None:
        """Find out which coordinator answers at an advertised address."""
        request = pb.CoordinatorStatusRequest()
        try:
            status: pb.CoordinatorStatusResponse = await self._coordinators.at(
                address, unary("Status", request), CHECK_TIMEOUT_S
            )
            self._id_at[address] = status.coordinator_id
        except NoKVError:
            self._id_at[address] = ""
        finally:
            del self._checks[address]
