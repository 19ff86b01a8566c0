"""Describes what a recovery of regions keeps and loses, for `nokv region recover` and `nokv cluster recover`.

If no copy of some keys is left, their range can only be recreated empty. The report then has the commands that fill
exactly this range from a backup. The bounds of a region are raw keys, in which each family is a range under a prefix
with its id (`nokv.cluster.keyspace`), so the second half of this module translates them into families and their keys.
"""

import re
import time
from typing import TYPE_CHECKING, Any, NamedTuple

from nokv.api.hints import Hint, Needs, Target
from nokv.cli.output import bound, time_text
from nokv.cli.progress import seconds_text
from nokv.cluster.keyspace import (
    AREA_END,
    AREA_START,
    CATALOG_KEY,
    FIRST_CREATED_ID,
    FIRST_PROMOTED_ID,
    ID_MAX,
    PREFIX_BYTES,
    RESERVED,
    KeyRange,
    intersection,
    outside_area,
)
from nokv.cluster.keytext import format_key, typed_text
from nokv.cluster.timestamps import physical_ms
from nokv.rpc.region import Region

if TYPE_CHECKING:
    from nokv.admin.maintenance.lost_regions import RegionLoss, RegionsRecovered


def describe(loss: RegionLoss, store_id: int) -> dict[str, Any]:
    """Describe what the recovery of one region keeps and loses."""
    lost, sources, missing = loss.region, loss.sources, loss.missing
    replicas = [source for source in sources if not source.is_outdated]
    outdated_ts = min((source.outdated_ts for source in sources if source.outdated_ts is not None), default=None)
    members = lost.peers or [peer for source in sources for peer in source.region.peers]  # The log may have none.
    peers = [peer for peer in members if peer.store_id != store_id]
    others = ", ".join(f"peer {peer.peer_id} on store {peer.store_id}" for peer in peers) or "none"

    # The keys come from a replica, from the outdated copy of a store that was catching up, or from nowhere.
    keeps, loses = [], []
    if replicas:
        # This store may have missed a split or a merge, so the keys may be in the replica of another region.
        kept = next((replica for replica in replicas if replica.region.region_id == lost.region_id), replicas[0])
        text = f"the replica of store {store_id}, up to entry {kept.last_index} of term {kept.last_term}"
        if kept.region.region_id != lost.region_id:
            text += f" of region {kept.region.region_id}"
        keeps.append(text + (f" (careful: {kept.forgot})" if kept.forgot else ""))
        loses.append(f"every write after that entry which only others had: {others}")
    if outdated_ts is not None:
        keeps.append(f"the outdated copy of store {store_id}, {_age_text(outdated_ts)}")
        loses.append("every later write to the keys of that copy, because the store had not caught up yet")
    for keys in missing:
        loses.append(f"all keys in {range_text(keys)}, which is empty afterwards")
        if _has_catalog(keys):
            loses.append("the names of the families that were created in the cluster, and with them all their keys")
    return {
        "region_id": lost.region_id,
        "keeps": ", and ".join(keeps) or "nothing",
        "loses": [*loses, f"the membership of the others: {others}"],
        "outdated_since_ms": None if outdated_ts is None else physical_ms(outdated_ts),
    }


def _has_catalog(keys: KeyRange) -> bool:
    """Return True if the range includes the row with the names and ids of the created families."""
    start, end = keys
    return Region(region_id=0, start_key=start, end_key=end).contains(CATALOG_KEY)


def _age_text(timestamp: int) -> str:
    time_ms = physical_ms(timestamp)
    if not time_ms:
        return "which has none of the writes since the promotion"
    age_s = max(0.0, time.time() - time_ms / 1000)
    return f"whose last write is from {time_text(time_ms)}, {seconds_text(age_s)} ago"


def range_text(keys: KeyRange) -> str:
    start, end = keys
    return f"[{bound(start)}, {bound(end)})"


def unfinished(report: RegionsRecovered, tls_dir: str | None, *, dry_run: bool) -> dict[str, Any]:
    """Return the JSON fields about the regions that stay unavailable, and about the ranges that are now empty."""
    return {
        "not_recovered": [_not_recovered(loss) for loss in report.gone],
        "left_out": [
            {"region_id": region.region_id, "reason": str(reason), "next": reason.hint}
            for region, reason in report.skipped.items()
        ],
        "fill": [] if dry_run else fill_steps(report.emptied, Target(report.holder, tls_dir or "")),
    }


def _not_recovered(loss: RegionLoss) -> dict[str, Any]:
    missing = [{"start_key": low, "end_key": high} for low, high in loss.missing]
    return {"region_id": loss.region.region_id, "stores": sorted(loss.region.stores()), "missing": missing}


def fill_steps(emptied: list[KeyRange], cluster: Target) -> list[Hint]:
    """Return the commands that copy these ranges, and no others, from a backup into the cluster."""
    if not emptied:
        return []
    steps = [Hint("backup restore BACKUP --workdir restored", needs=Needs.NOTHING, note="BACKUP is your repository")]
    plain = [part for keys in emptied for part in _plain_keys(keys)]
    for number, keys in enumerate(plain, 1):
        file = f"lost-{number}.jsonl"
        export = Hint("export {} --db restored --family plain", file, needs=Needs.NOTHING)
        steps.append(export.followed_by(_bound_options(keys)))
        steps.append(Hint("import {}", file, target=cluster))
    for number, (condition, keys) in enumerate(_lost_in_families(emptied), 1):
        file = f"NAME-{number}.jsonl"
        export = Hint("export {} --db restored --family NAME", file, needs=Needs.NOTHING, condition=condition)
        steps.append(export.followed_by(_bound_options(keys)))
        steps.append(Hint("import {} --family NAME", file, target=cluster, condition=condition))
    return steps


def _bound_options(keys: KeyRange) -> list[str]:
    """Return the options of `export` that select this range. An empty bound needs none."""
    given = [(option, key) for option, key in zip(("--start", "--end"), keys, strict=True) if key]
    words = [word for option, key in given for word in (option, _key_argument(key))]
    are_plain = all(re.fullmatch(rb"[A-Za-z1-9]\w*", key) for _, key in given)
    return words if are_plain else [*words, "--decode"]


def _key_argument(key: bytes) -> str:
    """Return the argument for a key, with --decode. A key that is typed is marked, so that no stored key decides."""
    typed = typed_text(key)
    return format_key(key) if typed is None else f"typed:{typed}"


def _lost_in_families(emptied: list[KeyRange]) -> list[tuple[str, KeyRange]]:
    """Return the lost keys of the families, each range with the words that say to which families it applies.

    A family may continue in a region that has survived, where an import of all of it would overwrite newer values.
    """
    lost_catalog = any(map(_has_catalog, emptied))
    id_max = FIRST_CREATED_ID - 1 if lost_catalog else ID_MAX  # Only the promoted families outlive the catalog.
    lost = []
    family_ranges = [part for raw in emptied for part in _family_ranges(raw)]
    for first_id, last_id, keys in family_ranges:
        first = max(first_id, FIRST_PROMOTED_ID)
        last = min(last_id, id_max)
        if first == last:
            lost.append((f"for the family with the id {first} in db.families()", keys))
        elif first < last:
            ids = f"of {first} or more" if last == ID_MAX else f"from {first} to {last}"
            lost.append((f"for each family with an id {ids} in db.families()", keys))
    if lost_catalog:
        lost.append(("for each family that was created in the cluster", (b"", b"")))
    return lost


class _FamilyRange(NamedTuple):
    """The same range of keys in each of some consecutive families. There are none if `first_id` is the larger one."""

    first_id: int
    last_id: int
    keys: KeyRange


def _family_ranges(raw: KeyRange) -> list[_FamilyRange]:
    """Divide a range of raw keys into the end of one family, some whole families, and the beginning of another."""
    inside = intersection(*raw, AREA_START, AREA_END)
    if inside is None:
        return []
    low, high = inside
    first, start = _family_and_key(low)
    last, end = (ID_MAX + 1, b"") if high == AREA_END else _family_and_key(high)
    # The upper bound is exclusive, so an empty `end` means that the range has no key of the family `last`.
    if first == last:
        return [_FamilyRange(first, last, (start, end))] if end else []
    head = [_FamilyRange(first, first, (start, b""))] if start else []
    whole = _FamilyRange(first + 1 if start else first, last - 1, (b"", b""))
    tail = [_FamilyRange(last, last, (b"", end))] if end else []
    return [*head, whole, *tail]


def _family_and_key(bound_key: bytes) -> tuple[int, bytes]:
    """Take a region's bound apart. A split may have shortened it to a part of the family's id."""
    prefix = bound_key[:PREFIX_BYTES].ljust(PREFIX_BYTES, b"\0")
    return int.from_bytes(prefix[len(RESERVED) :]), bound_key[PREFIX_BYTES:]


def _plain_keys(keys: KeyRange) -> list[KeyRange]:
    """Return the range of the plain keys in a range of raw keys, if it has any. An export skips the families itself."""
    parts = outside_area(*keys)
    if not parts:
        return []
    start, _ = parts[0]
    _, end = parts[-1]
    return [(start, end)]
