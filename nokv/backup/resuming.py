"""Lets a follower that has restarted go on with the chain of its predecessor, which saves a base and a gap.

A chain must have one writer at a time. It is therefore resumed only if its writer has ended it, or is a process of this
machine that has exited. The new writer stores a *claim*, and then looks whether another follower has done so too. In
any doubt it makes a base, as it does if the source no longer has the changes.
"""

import secrets
from typing import NamedTuple

from nokv.backup.catalog import ABANDONED, STARTED, Catalog, read_histories
from nokv.backup.chain import RESUMED, SILENCE_S_MAX, Chain, Changes, Ending, last_changes, read_chain
from nokv.backup.history import Histories
from nokv.backup.storage import CHANGES, Archived, Storage, write_once
from nokv.backup.upload import has_exited, owner_record, read_owner
from nokv.cluster.timestamps import physical_ms
from nokv.errors import Corruption

PAUSE_S_MAX = 2 * SILENCE_S_MAX
"""A chain that has been silent for longer is not resumed, because a clock that is ahead would look the same."""


class Resumable(NamedTuple):
    """The chain with the newest state of a source."""

    chain: Chain
    last: Changes  # its last object
    histories: Histories

    @property
    def families(self) -> dict[str, int]:
        return next(content for _, content in reversed(self.last.entries) if isinstance(content, dict))


def find_resumable(storage: Storage, catalog: Catalog, name: str, keep_s: int, now_ms: int) -> Resumable | None:
    """Return the chain with which a follower of this source and period may go on, if its database is still the same."""
    backups = catalog.sources().get(name, [])
    if not catalog.followed(backups):
        return None
    histories = read_histories(storage, catalog, backups)
    *rivals, history = histories.current()
    if rivals or history.tip.is_damaged or not (bases := catalog.followed(history.backups)):
        return None
    base = bases[-1]
    if base.history is None or catalog.keep_s(base.id) != keep_s or ABANDONED in catalog.folders[base.id]:
        return None
    if base is not history.backups[-1] or base not in backups:  # A later backup has its own, later state.
        return None

    chain = read_chain(storage, base)
    if chain.first_missing is not None or chain.links[-1].since > chain.until or not _is_free(storage, chain):
        return None
    if not 0 <= now_ms - physical_ms(chain.until) <= PAUSE_S_MAX * 1000 and base.source != "cluster":
        return None
    try:
        last = last_changes(storage, chain)
    except Corruption, Archived:
        return None
    return Resumable(chain, last, histories) if last.entries and isinstance(last.entries[0].content, dict) else None


def _is_free(storage: Storage, chain: Chain) -> bool:
    """Return True if the chain is intact up to the point where its last writer has stopped or died."""
    if max(chain.claims.values(), default=0) > len(chain.links):  # Another follower is just resuming it.
        return False
    if chain.ending is not None:
        return chain.ending is Ending.STOPPED
    claim = max(chain.claims, key=chain.claims.__getitem__, default=None)
    marker = f"{chain.base.id}/{STARTED}" if claim is None else f"{CHANGES}/{chain.base.id}/{claim}"
    return has_exited(storage, read_owner(storage, marker))


def claim(storage: Storage, chain: Chain, *, private: bool) -> str | None:
    """Become the writer of a chain, and return the suffix of the claim. Return None if another follower may be."""
    suffix = f"-{len(chain.links) + 1:08d}-{secrets.token_hex(8)}"
    write_once(storage, f"{CHANGES}/{chain.base.id}/{RESUMED}{suffix}", owner_record(storage), private=private)
    again = read_chain(storage, chain.base)
    return suffix if again.links == chain.links and again.claims.keys() == {*chain.claims, RESUMED + suffix} else None
