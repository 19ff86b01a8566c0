"""`nokv region recover`: continue from the directory of one store, after a region has lost its majority.

This is the counterpart of TiKV's unsafe recovery. It gives up writes for good, so the command prints what each region
keeps and loses, and acts only on the plan that the operator has confirmed. `nokv.admin.maintenance.recovery` makes the
plan and carries it out.

If no copy of some keys is left, their range can only be recreated empty. The command then prints the commands that fill
exactly this range from a backup. The bounds of a region are raw keys, in which each family is a range under a prefix
with its id (`nokv.cluster.keyspace`), so the second half of this module translates them into families and their keys.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Any, NamedTuple

import click

import nokv
from nokv.api.hints import Hint, Needs, Target
from nokv.cli.confirm import ask_name
from nokv.cli.output import bound, emit, note, output_option, quoted, time_text
from nokv.cli.paths import complete_connections
from nokv.cli.progress import seconds_text
from nokv.cli.target import (
    POSITIVE,
    coordinators_of,
    current_admin,
    current_tls_dir,
    db_option,
    tls_option,
)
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
from nokv.cluster.keytext import format_key
from nokv.cluster.timestamps import physical_ms
from nokv.errors import PreconditionFailed, UsageError
from nokv.rpc.region import Region

if TYPE_CHECKING:
    from nokv.admin.maintenance.recovery import Recovery, RecoveryPlan
    from nokv.cluster.raftstore.offline.recover import RegionLeft

__all__ = ["confirmation", "recover"]

_WARNING = "Continue only if no majority can come back."
_EMPTY_WARNING = "Continue only if no disk with these keys is left. A store that returns with them will delete them."


@click.command()
@db_option("workdir", required=True, env=False, note="It belongs to the stopped store that has the replica.")
@click.option(
    "--region",
    "region_ids",
    multiple=True,
    type=POSITIVE,
    help="The region to recover (repeatable). May be omitted if the store has only one.",
)
@click.option("--all", "every_region", is_flag=True, help="Recover every region of the store that has no majority.")
@click.option(
    "--recreate-empty",
    is_flag=True,
    help="Also take the regions whose keys no store has any more, and make those key ranges empty.",
)
@click.option(
    "--coordinator-addr",
    "addresses",
    multiple=True,
    shell_complete=complete_connections,
    metavar="HOST:PORT",
    help="A coordinator (repeatable).  [default: those with which the store last ran]",
)
@click.option(
    "--confirm",
    default="",
    metavar="WORDS",
    help="Confirm in advance by giving the words that the prompt would ask for.",
)
@click.option("--dry-run", is_flag=True, help="Print the plan without changing anything.")
@tls_option
@output_option
def recover(
    workdir: str,
    region_ids: tuple[int, ...],
    every_region: bool,
    recreate_empty: bool,
    addresses: tuple[str, ...],
    confirm: str,
    dry_run: bool,
    output: str,
) -> None:
    """Make a stopped store's replica the only member of its region. Writes that only the others had are lost.

    Use this only if a majority of the region's voters can never return. Choose the store with the longest log, which
    --dry-run prints for each. When you restart the store, the region serves again. `nokv region replicate` then gives
    it new replicas. A coordinator must answer, because its heartbeats show which stores still run.

    A store that was catching up still has its outdated data, and the plan says how old that is. A region of which no
    copy is left is named, and is recreated only with --recreate-empty.
    """
    from nokv.admin.maintenance.recovery import Recovery
    from nokv.cluster.raftstore.meta.localmeta import LocalMeta
    from nokv.engine.directory.contents import require_directory
    from nokv.engine.directory.mode import read_mode
    from nokv.env.files import OsFiles

    # 1. Open the store's directory, and find its coordinators.
    if every_region and region_ids:
        raise UsageError("--all and --region cannot be used together")
    files = OsFiles()
    require_directory(files, workdir)
    record = read_mode(workdir, files)
    if record.mode != "cluster" or record.role != "store":
        raise PreconditionFailed(f"{workdir} is not the directory of a store in a cluster ({record.mode})")
    options = [word for address in addresses for word in ("--coordinator-addr", address)]
    if tls_dir := current_tls_dir():
        options += ["--tls-dir", tls_dir]
    with nokv.open(workdir, mode=record.mode, create=False, wal_retainers=("raft",)) as db:
        recovery = Recovery(db, record.store_id, options)
        region_ids = _named_regions(recovery.replicas, region_ids, workdir, every_region=every_region)
        recorded = [] if addresses else LocalMeta(db).coordinators()
        coordinators = recorded or coordinators_of(addresses)
        if not coordinators:
            raise UsageError(
                f"{workdir} does not record its coordinators, which know what has been lost",
                hint="add --coordinator-addr HOST:PORT",
            )

        def make_plan() -> RecoveryPlan:
            return current_admin(coordinators).run(recovery.plan, region_ids, recreate_empty=recreate_empty)

        # 2. Show the plan. With JSON, it goes to stderr, and only if the prompt is about to refer to it.
        chosen = make_plan()
        descriptions = [_describe(region, recovery, record.store_id) for region in chosen.regions]
        emptied = [keys for region in chosen.regions for keys in recovery.missing(region)]
        for reason in chosen.skipped.values():
            note(f"left out, because {reason}: {reason.hint}")
        if output == "table" or not (dry_run or confirm):
            click.echo("\n".join(line for item in descriptions for line in _plan_lines(item)), err=output != "table")

        # 3. Have it confirmed, and carry it out.
        if not dry_run:
            words = confirmation(region_ids, recreate_empty=recreate_empty)
            warning = _EMPTY_WARNING if emptied else _WARNING
            ask_name(words, confirm, "" if confirm else warning)
            if not confirm:  # The prompt may have been open for a long time.
                shown = chosen.regions
                chosen = make_plan()
                if chosen.regions != shown:
                    raise PreconditionFailed("the cluster has changed since this plan was made", hint="run this again")
            current_admin(coordinators).run(recovery.carry_out, chosen)

    # 4. Say what remains to be done.
    start = f"start the store again: nokv serve --workdir {quoted(workdir)} --store-id {record.store_id} ..."
    result = {
        "plan": descriptions,
        "next": None if dry_run else start,
        "not_recovered": [_not_recovered(region, recovery) for region in chosen.gone],
        "left_out": [
            {"region_id": region_id, "reason": str(reason), "next": reason.hint}
            for region_id, reason in chosen.skipped.items()
        ],
        "recreate": recovery.nothing_left(chosen.gone).hint if chosen.gone else None,
        "fill": [] if dry_run else _fill_steps(emptied, Target(chosen.state.holder, tls_dir or "")),
    }
    emit("region-recover", result, output, _result_text)


def confirmation(region_ids: tuple[int, ...], *, recreate_empty: bool) -> str:
    """Return the words that confirm the recovery of these regions, or of all regions if there are no ids."""
    verb = "recreate" if recreate_empty else "recover"
    regions = ",".join(map(str, dict.fromkeys(region_ids))) or "all"
    return f"{verb} {regions}"


def _named_regions(
    replicas: list[RegionLeft], region_ids: tuple[int, ...], workdir: str, *, every_region: bool
) -> tuple[int, ...]:
    """Return the ids of the regions that the options mean. The result is empty for --all."""
    if every_region or region_ids:
        return tuple(dict.fromkeys(region_ids))
    if not replicas:
        raise UsageError(f"{workdir} has no replica of any region", hint="--all names the regions without a majority")
    if all(replica.is_outdated for replica in replicas):  # Their keys may belong to any number of regions by now.
        raise UsageError(f"{workdir} has only outdated data", hint="name the regions to recover: --region N, or --all")
    if len(replicas) > 1:
        raise UsageError(
            f"{workdir} has replicas of {len(replicas)} regions",
            hint="name those without a majority: --region N, or --all",
        )
    return (replicas[0].region.region_id,)


def _describe(lost: Region, recovery: Recovery, store_id: int) -> dict[str, Any]:
    """Describe what the recovery of one region keeps and loses."""
    sources = recovery.sources(lost)
    missing = recovery.missing(lost)
    replicas = [source for source in sources if not source.is_outdated]
    outdated_ts = min((source.outdated_ts for source in sources if source.outdated_ts is not None), default=None)
    peers = [peer for peer in lost.peers if peer.store_id != store_id]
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
        loses.append(f"all keys in {_range_text(keys)}, which is empty afterwards")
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


def _range_text(keys: KeyRange) -> str:
    start, end = keys
    return f"[{bound(start)}, {bound(end)})"


def _not_recovered(region: Region, recovery: Recovery) -> dict[str, Any]:
    missing = [{"start_key": low, "end_key": high} for low, high in recovery.missing(region)]
    return {"region_id": region.region_id, "stores": sorted(region.stores()), "missing": missing}


def _fill_steps(emptied: list[KeyRange], cluster: Target) -> list[Hint]:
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
    return [word for option, key in given for word in (option, _key_argument(key))]


def _key_argument(key: bytes) -> str:
    """Return the argument of `nokv` for a key. Without `typed:`, the quotes around a text would be part of the key."""
    text = format_key(key)
    return f"typed:{text}" if text.startswith('"') else text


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


def _plan_lines(item: dict[str, Any]) -> list[str]:
    return [f"region {item['region_id']}", f"keeps: {item['keeps']}", *(f"loses: {text}" for text in item["loses"])]


def _result_text(result: dict[str, Any]) -> str:
    lines = []
    for region in result["not_recovered"]:
        ranges = " and ".join(_range_text((keys["start_key"], keys["end_key"])) for keys in region["missing"])
        lines.append(
            f"region {region['region_id']} stays unavailable: no running store has {ranges}, and nor has this one"
        )
    if result["recreate"]:
        lines += [
            "to make those keys writable again, but empty, run this while the store is stopped:",
            f"  {result['recreate']}",
        ]
    if result["next"]:
        lines.append(f"next: {result['next']}")
    if result["fill"]:
        lines += ["then fill the empty ranges from a backup:", *(f"  {step}" for step in result["fill"])]
    return "\n".join(lines)
