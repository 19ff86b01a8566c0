"""Measures the keys and bytes of families by prefix, for `du`, `families` and `count`: from samples, or by a scan."""

import heapq
from collections.abc import Callable
from dataclasses import dataclass, field
from operator import itemgetter
from typing import Any

from nokv.api.arguments import is_empty, scan_range, successor
from nokv.api.hidden import RECORDS_FAMILY
from nokv.api.types import Range
from nokv.cli.progress import ProgressLine
from nokv.cli.selection import Selection, families_of
from nokv.cli.target import Target, current_admin
from nokv.cluster.keyspace import PLAIN, PREFIX_BYTES, Keyspace, in_area, own_ranges
from nokv.cluster.keytext import next_prefix
from nokv.errors import NotSupported, Unavailable

SCANNED_KEYS_MAX = 20_000
SCANNED_BYTES_MAX = 16 << 20
"""The smallest families are scanned instead of estimated, as long as they stay within these limits together."""
PREFIXES_MAX = 100_000
"""A scan that has met this many prefixes forgets the smaller half."""
UNSHOWN_KEYS_MAX = 500_000
"""A count shows its progress after this many keys, so that a short one does not pay for an estimate."""
_PAGE_KEYS = 1000
_PAGE_BYTES = 1 << 20


@dataclass(slots=True)
class FamilyUsage:
    """The keys of a family, and the bytes of its keys and values, in total and as (bytes, keys) by prefix."""

    name: str
    exact: bool = False
    keys: float = 0
    size: float = 0
    prefixes: dict[bytes, tuple[float, float]] = field(default_factory=dict)
    largest: list[tuple[int, bytes]] = field(default_factory=list)  # a heap of (bytes, key), after a scan

    def add(self, prefix: bytes, keys: float, size: float) -> None:
        self.keys += keys
        self.size += size
        size_before, keys_before = self.prefixes.get(prefix, (0, 0))
        self.prefixes[prefix] = size_before + size, keys_before + keys


def estimate(
    target: Target, store: Any, families: dict[str, int], prefix: bytes, timeout_s: float, keys: Range | None = None
) -> list[FamilyUsage]:
    """Estimate the keys with this prefix, or those in the range `keys`, in each family.

    Raise NotSupported if the target has no estimates.

    `families` maps names to ids. The usage is grouped by the next natural prefix after `prefix`.
    """
    start, end = keys or (prefix, successor(prefix))
    usages = {name: FamilyUsage(name) for name in families}

    # A directory is sampled here. Each sampled entry stands for `copies` entries of its size.
    if target.workdir is not None:
        from nokv.engine.live_sample import sample_live

        ranges = [(name, start, end) for name in families]
        for name, key, value_bytes, copies in sample_live(store, ranges, lambda _, key: next_prefix(key, len(prefix))):
            usages[name].add(next_prefix(key, len(prefix)), copies, copies * (len(key) + value_bytes))
        return list(usages.values())

    # A cluster's stores sample themselves. They report raw keys, in which a named family's id comes before the key, and
    # `in_area` tells those from plain keys (nokv/cluster/keyspace.py).
    if store.mode != "cluster":
        raise NotSupported(f"{store.mode} does not estimate sizes")
    from nokv.admin.maintenance.usage import cluster_usage

    spaces = {space.prefix: space for space in map(Keyspace, families, families.values(), strict=True)}
    spans = [span for space in spaces.values() for span in own_ranges(*space.bounds(start, end or b""))]
    for row in current_admin(target.coordinators, timeout_s=timeout_s).run(cluster_usage, spans, len(prefix)):
        space = spaces[row.prefix[:PREFIX_BYTES]] if in_area(row.prefix) else PLAIN
        usages[space.name].add(space.unwrap(row.prefix), row.keys, row.bytes)
    return list(usages.values())


def estimate_selected(target: Target, selection: Selection, bounds: dict[str, bytes], timeout_s: float) -> FamilyUsage:
    """Like `estimate`, for the selected family within `bounds`, which are keywords of `scan`."""
    store, wanted = selection.store, selection.family or PLAIN.name
    family = {name: number for name, number in families_of(store).items() if name == wanted}
    keys = scan_range(bounds.get("start"), bounds.get("end"), bounds.get("prefix"))
    usages = [] if is_empty(*keys) else estimate(target, store, family, b"", timeout_s, keys)
    return usages[0] if usages else FamilyUsage(wanted)


def measure_entries(target: Target, store: Any, prefix: bytes, timeout_s: float, *, exact: bool) -> FamilyUsage:
    """Measure the rows of the hidden family with this prefix. Few are counted, and many are estimated."""
    if exact:
        return scan_usage(store, RECORDS_FAMILY, prefix, largest=0, advance=lambda _keys, _size: True)
    hidden = {RECORDS_FAMILY: store.family(RECORDS_FAMILY).id}
    (usage,) = refine(store, estimate(target, store, hidden, prefix, timeout_s), prefix)
    return usage


class _Budget:
    """The keys and bytes that some scans may still read together."""

    def __init__(self) -> None:
        self.keys = SCANNED_KEYS_MAX
        self.size = SCANNED_BYTES_MAX

    def spend(self, keys: int, size: int) -> bool:
        """Take a page from the budget, and return False if that is exceeded."""
        self.keys -= keys
        self.size -= size
        return self.keys >= 0 and self.size >= 0


def largest_prefixes(store: Any, usage: FamilyUsage, count: int) -> dict[bytes, tuple[float, float]]:
    """Return the bytes and keys of a family's largest prefixes. Estimates are replaced by scans, within a budget.

    This is for prefixes that are too small to be estimated. The sample then only says where to look."""
    largest = dict(heapq.nlargest(count, usage.prefixes.items(), key=itemgetter(1)))
    if usage.exact:
        return largest
    budget, measured = _Budget(), {}
    for prefix in largest:
        scanned = scan_usage(store, usage.name, prefix, largest=0, advance=budget.spend)
        if not scanned.exact:
            break
        measured[prefix] = scanned.size, scanned.keys
    return measured


def refine(store: Any, estimates: list[FamilyUsage], prefix: bytes) -> list[FamilyUsage]:
    """Replace the estimates of small families with exact numbers."""
    budget = _Budget()
    usages = {usage.name: usage for usage in estimates}
    for usage in sorted(estimates, key=lambda usage: usage.size):
        if usage.keys <= budget.keys and usage.size <= budget.size:
            scanned = scan_usage(store, usage.name, prefix, largest=0, advance=budget.spend)
            # A scan that has run out of budget is only a lower bound, which may still beat the estimate.
            if scanned.exact or scanned.size > usage.size:
                usages[usage.name] = scanned
    return list(usages.values())


def scan_usage(store: Any, name: str, prefix: bytes, largest: int, advance: Callable[[int, int], bool]) -> FamilyUsage:
    """Read a family's keys with this prefix, and keep the `largest` ones.

    `advance` receives the keys and bytes of each page. If it returns False, the scan ends with an inexact result."""
    usage = FamilyUsage(name)
    reader = store if name == PLAIN.name else store.family(name)
    page_keys = page_bytes = 0
    for key, value in reader.scan(prefix=prefix):
        # Count the key under its prefix. At the bound, only the larger half of the prefixes is kept.
        size = len(key) + len(value)
        group = next_prefix(key, len(prefix))
        if len(usage.prefixes) >= PREFIXES_MAX and group not in usage.prefixes:
            usage.prefixes = dict(heapq.nlargest(PREFIXES_MAX // 2, usage.prefixes.items(), key=itemgetter(1)))
        usage.add(group, 1, size)

        # Keep the largest keys, in a heap whose top is the smallest of them.
        if len(usage.largest) < largest:
            heapq.heappush(usage.largest, (size, key))
        else:
            heapq.heappushpop(usage.largest, (size, key))

        # Report each full page.
        page_keys += 1
        page_bytes += size
        if page_keys >= _PAGE_KEYS or page_bytes >= _PAGE_BYTES:
            if not advance(page_keys, page_bytes):
                return usage
            page_keys = page_bytes = 0
    advance(page_keys, page_bytes)
    usage.exact = True
    return usage


def count_with_progress(target: Target, selection: Selection, bounds: dict[str, bytes], timeout_s: float) -> int:
    """Return the number of keys within `bounds`, which are keywords of `scan`."""
    done = 0
    total = None  # estimated once, when the count turns out to be long
    with ProgressLine() as line:
        if not line.shown:
            return int(selection.data.count(**bounds))
        keys = selection.data.scan(values=False, **bounds)
        while page := keys.fetch(_PAGE_KEYS):
            done += len(page)
            if done > UNSHOWN_KEYS_MAX:
                if total is None:
                    total = expected_keys(target, selection, bounds, timeout_s)
                line.update("counting", done, total, unit="keys")
    return done


def expected_keys(target: Target, selection: Selection, bounds: dict[str, bytes], timeout_s: float) -> int:
    """Estimate the keys within `bounds`. Return 0 if there is no estimate."""
    try:
        return round(estimate_selected(target, selection, bounds, timeout_s).keys)
    except NotSupported, Unavailable:
        return 0
