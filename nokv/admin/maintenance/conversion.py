"""Decides which members the conversion of an older cluster waits for, and names the way out. Pure.

Servers serve only in the newest format. An older cluster gets it by one event in the rooted log, and no data changes.
A majority is not enough for that. A member that still ran an old release would skip the entries that it cannot read,
and its replicas would differ from the others without any error. So every meta-root and every store with a replica must
answer, unless an operator says that it is lost. If such a member starts again with its old release, it is refused.
"""

from collections.abc import Iterable

from nokv.admin.maintenance.facts import Facts
from nokv.api.hints import Hint
from nokv.cluster.control import NEWEST_FORMAT, STORE_SILENT_MS


def required_members(facts: Facts) -> set[str]:
    """Return the names of the processes that must answer before the cluster is converted."""
    roots = {f"meta-root-{root.node_id}" for root in facts.meta_roots}
    hosts = {f"store-{peer.store_id}" for region in facts.regions for peer in region.peers}
    return roots | hosts | heard_stores(facts)


def heard_stores(facts: Facts) -> set[str]:
    """Return the names of the stores that still send heartbeats. They run, even if they do not answer."""
    heard = (store for store in facts.members() if store.silent_ms is not None and store.silent_ms < STORE_SILENT_MS)
    return {f"store-{store.store_id}" for store in heard}


def missing_members(facts: Facts) -> list[str]:
    """Return the names of the required processes that have not answered."""
    silent = [f"meta-root-{root.node_id}" for root in facts.meta_roots if root.error]
    silent += [f"store-{store.store_id}" for store in facts.members() if store.error]
    required = required_members(facts)
    return [name for name in silent if name in required]


def convert_without(names: Iterable[str]) -> Hint:
    """Return the command that converts the cluster although these processes do not answer."""
    names = list(names)
    condition = f"if {'it is' if len(names) == 1 else 'they are'} lost for good" if names else ""
    hint = Hint("upgrade enable {} --confirm {}", NEWEST_FORMAT, NEWEST_FORMAT, condition=condition)
    return hint.followed_by(word for name in names for word in ("--without", name))


def is_conversion(command: Hint) -> bool:
    """Return True for a command that `convert_without` has returned."""
    return command.words[:2] == ("upgrade", "enable")
