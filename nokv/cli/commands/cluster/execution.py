"""`nokv execution`: a store's latest requests, its region changes, and its state after the last restart."""

import re
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

import click

from nokv.cli.output import bound, counted, emit, output_option, require_complete, table, time_text
from nokv.cli.target import coordinators_of, current_admin, current_processes, db_option, tls_option
from nokv.errors import NotFound, Unavailable, UsageError

if TYPE_CHECKING:
    from nokv.admin.maintenance.reports import Execution, RegionRow, TopologyRow

NOTHING_WAITS = "nothing is waiting"


def _store_address(context: click.Context, _param: click.Parameter, text: str | None) -> str | None:
    """Return STORE if it is an address. A name sets the parameter `store_id` instead, so that NOKV_DB still applies."""
    named = re.fullmatch(r"(?:store-)?([0-9]{1,20})", text or "")  # "store-3", or only "3"
    context.params["store_id"] = int(named[1]) if named else None
    return None if named else text


@click.command()
@click.argument("store", required=False, callback=_store_address)
@db_option("directory", "coordinator", unless=("store", "addr"))
@click.option("--addr", metavar="HOST:PORT", help="Query only the store at this address.")
@click.option("--region", "region_id", type=click.IntRange(0), default=0, help="Show only this region.")
@click.option("--transition", default="", help="Show only the region change with this id.")
@click.option(
    "--timeout", "timeout_s", type=float, default=5.0, show_default=True, help="Seconds to wait for each store."
)
@tls_option
@output_option
def execution(
    store: str | None,
    store_id: int | None,
    addr: str | None,
    coordinator: tuple[str, ...],
    directory: str | None,
    output: str,
    **filters: Any,
) -> None:
    """Show the problems of one store, or of each store of a cluster, with its recent activity.

    That is the regions it hosts and leads, its state at the last start, the latest request of each kind that it
    accepted or refused, the writes that wait, its unfinished moves, and its recent splits, merges and membership
    changes. STORE is an address, or with --db a name such as store-1.
    """
    from nokv.admin.maintenance import views

    coordinators = coordinators_of(coordinator, directory)
    admin = current_admin(timeout_s=filters.pop("timeout_s"))

    # One store was named.
    if store_id is not None:
        store = _address_of(store_id, coordinators)
    if address := store or addr:
        emit("execution", admin.run(views.execution, address, **filters), output, _text)
        return

    # Otherwise all stores are asked. One that does not answer is reported, and the others are still shown.
    if not coordinators:
        raise UsageError("no store to ask", hint="--addr HOST:PORT for one store, or --db for all stores of a cluster")
    found: list[Mapping[str, object]] = []
    texts = []
    missing = []
    idle = 0
    for address in _store_addresses(coordinators).values():
        try:
            answer = admin.run(views.execution, address, **filters)
        except Unavailable as error:
            found.append({"address": address, "error": str(error)})
            texts.append(f"PROBLEM  {error}")
            missing.append(str(error))
        else:
            found.append(answer)
            texts.append(_text(answer))
            idle += _is_idle(answer)
    if idle == len(found) > 1:
        texts.append(f"{NOTHING_WAITS} on any of the {idle} stores")
    emit("execution", {"stores": found}, output, lambda _: "\n\n".join(texts))
    require_complete(missing)


def _store_addresses(coordinators: list[str]) -> dict[int, str]:
    """Return the address of each store that has one, by its id."""
    from nokv.admin.maintenance import views

    stores = current_admin(coordinators).run(views.stores, current_processes("store"))["stores"]
    return {one["id"]: one["address"] for one in stores if one["address"]}


def _address_of(store_id: int, coordinators: list[str]) -> str:
    if not coordinators:
        raise UsageError(f"store-{store_id} needs a cluster", hint="name it with --db, or give the store's HOST:PORT")
    addresses = _store_addresses(coordinators)
    if store_id not in addresses:
        known = ", ".join(f"store-{number}" for number in addresses) or "none"
        raise NotFound(f"the cluster has no store-{store_id}", hint=f"it has {known}")
    return addresses[store_id]


def _is_idle(payload: Execution) -> bool:
    """Return True if the store has no problem, and no write, move or root event that waits."""
    waits = payload["waiting_writes"], payload["moves"], payload["restart"]["pending_root_events"]
    return not payload["problems"] and not any(waits)


def _text(payload: Execution) -> str:
    """Format the report of one store: its problems and state, its latest requests, and its region changes."""
    restart = payload["restart"]
    missing = restart["missing_raft_pointers"]
    now = NOTHING_WAITS if _is_idle(payload) else f"{counted(restart['pending_root_events'], 'root event')} pending"
    lines = [
        *(f"PROBLEM  {problem}" for problem in payload["problems"]),
        f"store {payload['store_id']} at {payload['address']}, mode {payload['mode']}",
        f"hosts regions: {', '.join(str(r['id']) for r in payload['regions']) or 'none'}",
        f"leads regions: {', '.join(map(str, payload['leader_region_ids'])) or 'none'}",
        f"at start: {restart['state']}, {counted(restart['region_count'], 'region')}, "
        f"{counted(restart['raft_group_count'], 'raft group')}" + (f", missing pointers {missing}" if missing else ""),
        f"now: {now}",
        *(move["text"] for move in payload["moves"] if not move["stuck"]),
        "",
        table(
            ["time", "last request", "region", "outcome", "detail"],
            [
                (time_text(row["time_ms"]), row["kind"], row["region_id"], row["outcome"], row["detail"])
                for row in payload["last_admission"]
            ],
        ),
    ]

    if waiting := [(row["region_id"], row["state"], row["requests"]) for row in payload["waiting_writes"]]:
        lines += ["", table(["region", "waiting writes", "requests"], waiting)]

    changes = [
        (
            time_text(change["time_ms"]),
            change["region_id"],
            _change_text(change, payload["regions"]),
            change["outcome"],
            change["publish"],
            change["detail"],
        )
        for change in payload["topology"]
    ]
    if changes:
        lines += ["", table(["time", "region", "change", "outcome", "meta-root", "detail"], changes)]
        # An id gets its own line, because a table shortens its cells on a narrow terminal.
        lines += ["", "ids of these changes, for --transition:"]
        lines += [f"  {change['transition_id']}" for change in payload["topology"]]
    return "\n".join(lines)


def _change_text(change: TopologyRow, regions: list[RegionRow]) -> str:
    """Describe a transition in words. Its id, made by the meta-root, holds peer ids and keys in hex."""
    stores = {str(peer["peer_id"]): f"store-{peer['store_id']}" for region in regions for peer in region["peers"]}
    match change["transition_id"].split("/"):
        case ["split", _, _, key] if re.fullmatch(r"(?:[0-9a-f]{2})+", key):  # whole bytes in hex
            return f"split at {bound(bytes.fromhex(key))}"
        case ["merge", target, source, *_]:
            return f"merge region {source} into region {target}"
        case ["add-peer", _, peer, role, _]:
            return f"add {stores.get(peer, f'peer {peer}')} as {role}"
        case ["swap-voters", *_]:
            return "swap voters"
        case ["remove-peer", _, peer, _]:
            return f"remove {stores.get(peer, f'peer {peer}')}"
    return change["kind"]
