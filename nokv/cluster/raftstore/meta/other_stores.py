"""This store's durable records of the other stores: their addresses and their incarnations.

An *incarnation*, also called a *start*, is a number that rises each time a store starts (plans/identity.py).
Addresses come from coordinators, from a leader that is about to add a replica here, and from membership changes.
Everything runs on one thread.
"""

from collections.abc import Callable

from nokv.cluster.raftstore.meta.localmeta import LocalMeta


class OtherStores:
    """The addresses and incarnations of the other stores. `store_id` and `address` are those of this store."""

    def __init__(self, store_id: int, address: str, meta: LocalMeta) -> None:
        self.on_address: Callable[[int], None] = lambda store_id: None
        """Called with the id of a store whose address has changed."""
        self._store_id = store_id
        self._address = address
        self._meta = meta
        self._addresses = meta.addresses()
        self.starts_known = meta.starts_known()
        """The newest incarnation of each store that has connected here."""

    # -- addresses ----------------------------------------------------------------------------------------------------
    def ids(self) -> list[int]:
        """Return the ids of the stores whose address is known, in rising order."""
        return sorted(self._addresses)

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
        self.learn_start(store_id, incarnation)  # before any message, so that an older copy is recognised later
        return ""

    def learn_start(self, store_id: int, incarnation: int) -> None:
        """Record durably that earlier incarnations of the store are to be refused."""
        if incarnation > self.starts_known.get(store_id, 0):
            self._meta.save_start(store_id, incarnation)
            self.starts_known[store_id] = incarnation
