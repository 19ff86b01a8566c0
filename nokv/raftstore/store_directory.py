"""This store's durable records of the other stores: their addresses, their incarnations and their abilities.

Addresses come from coordinators, from a leader that is about to add a replica here, and from membership changes.
Everything runs on one thread.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from enum import Enum
from typing import TYPE_CHECKING

from nokv.region import Region

if TYPE_CHECKING:
    from nokv._ext.base.batch import WriteBatch
    from nokv.raftstore.formats import FormatSwitch
    from nokv.raftstore.localmeta import LocalMeta

__all__ = ["Ability", "StoreDirectory"]


class Ability(Enum):
    """A kind of log entry that a store reports in `Kv.About` as supported.

    The value is the prefix of a key in the family `local`, and the store's id follows it.
    """

    PARTS = b"parts/"
    """The store joins the parts of a large batch."""
    TRANSACTIONS = b"transactions/"
    """The store applies the records that transactions write."""
    SPLITS = b"splits/"
    """The store applies splits of a region."""
    MERGES = b"merges/"
    """The store applies merges of two regions."""
    RANGES = b"ranges/"
    """The store serves families and applies range deletes."""

    def key(self, store_id: int) -> bytes:
        return self.value + store_id.to_bytes(8, "big")


class StoreDirectory:
    """The directory of the other stores. `store_id` and `address` are those of this store."""

    def __init__(self, store_id: int, address: str, meta: LocalMeta, formats: FormatSwitch) -> None:
        self.formats = formats
        self.on_address: Callable[[int], None] = lambda store_id: None
        """Called with the id of a store whose address has changed."""
        self._store_id = store_id
        self._address = address
        self._meta = meta
        self._addresses = meta.addresses()
        self.starts_known = meta.starts_known()
        """The newest incarnation of each store that has connected here."""
        self._able = {
            ability: {int.from_bytes(key[-8:], "big") for key in meta.family.scan(prefix=ability.value, values=False)}
            for ability in Ability
        }
        self.older: dict[int, set[Ability]] = {}
        """The abilities that each store has reported missing. This is not saved, because a store may be upgraded."""

    # -- addresses ----------------------------------------------------------------------------------------------------
    def address_of(self, store_id: int) -> str:
        """Return the address of a store, or "" if it is not known."""
        return self._address if store_id == self._store_id else self._addresses.get(store_id, "")

    def learn_address(self, store_id: int, address: str) -> bool:
        """Remember a store's address in memory only. Return True if it is new or has changed."""
        if not address or store_id == self._store_id or self._addresses.get(store_id) == address:
            return False
        self._addresses[store_id] = address
        self.on_address(store_id)
        return True

    def learn_addresses(self, addresses: dict[int, str]) -> None:
        """Remember the addresses of stores, and save the new ones durably."""
        news = {store_id: address for store_id, address in addresses.items() if self.learn_address(store_id, address)}
        if news:
            self._meta.save_addresses(news)

    def known(self) -> list[int]:
        """Return the ids of the stores whose address is known."""
        return list(self._addresses)

    # -- starts -------------------------------------------------------------------------------------------------------
    def meets(self, store_id: int, incarnation: int) -> str:
        """Check and record the incarnation of a store that connects. It is 0 if that store does not know it.

        Return the reason to refuse the store, or "" to accept it.
        """
        known = self.starts_known.get(store_id, 0)
        if 0 < incarnation < known:
            return f"store {store_id} was started again since (start {known}, this is {incarnation})"
        if incarnation > known:  # save it before accepting messages, so that an older copy is recognised later
            self._meta.save_start(store_id, incarnation)
            self.starts_known[store_id] = incarnation
        return ""

    # -- abilities ----------------------------------------------------------------------------------------------------
    def unconfirmed(self, ability: Ability, region: Region) -> list[int]:
        """Return the other stores of the region that have not reported this ability."""
        able = self._able[ability]
        stores = (peer.store_id for peer in region.peers if peer.store_id != self._store_id)
        return [store_id for store_id in stores if store_id not in able]

    def joins_parts(self, region: Region) -> bool:
        return self.formats.v2 and not self.unconfirmed(Ability.PARTS, region)

    def learn_abilities(self, store_id: int, abilities: Iterable[Ability]) -> None:
        """Record a store's abilities durably, because the store may be down when they are needed.

        Call this only while the new format is on. Until then, a store may go back to an older release.
        """
        abilities = set(abilities)
        self.older[store_id] = set(Ability) - abilities
        news = [ability for ability in abilities if store_id not in self._able[ability]]
        if news:
            self._meta.write(lambda batch: self._put_abilities(batch, store_id, news))
            for ability in news:
                self._able[ability].add(store_id)

    def _put_abilities(self, batch: WriteBatch, store_id: int, abilities: Iterable[Ability]) -> None:
        for ability in abilities:
            batch.put(ability.key(store_id), b"", self._meta.family)
