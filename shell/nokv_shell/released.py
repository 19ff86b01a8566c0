"""Adds the kinds and fields of release 0.1.0 to the documents that the shell prints with `--output json`.

Existing scripts read those fields. `--json` and `--output jsonl` print the documents of `nokv` unchanged. Pure.
"""

from __future__ import annotations

from typing import Any

__all__ = ["ROW_KINDS", "released_document", "released_row"]

Row = dict[str, Any]
ROW_KINDS = {"entries": "scan", "root-log": "root-log", "values": "values", "exists": "exists"}


def released_document(kind: str, payload: Row) -> tuple[str, Row]:
    """Return the kind that release 0.1.0 gave this document, and the payload with that release's fields added."""
    added: Row = {}
    if kind == "stats":
        added = payload["stats"]
    elif kind == "regions":
        added = {"rows": [_region(region) for region in payload["regions"]]}
    elif kind == "stores":
        added = {"rows": [{**row, "liveness": row["state"].replace("silent", "down")} for row in payload["stores"]]}
    elif kind == "execution":
        added = {"rows": [_execution(store) for store in payload.get("stores", [payload])]}
    return "get" if kind == "value" else kind, {**payload, **added}


def released_row(row: Row) -> Row:
    """Add the revision and the term to an event of the rooted log. Other rows stay as they are."""
    token = row.get("token")
    return row if token is None else {**row, "revision": token.get("revision", 0), "term": token.get("term", 0)}


def _region(region: Row) -> Row:
    return {
        **{name: region[name] for name in ("id", "start_key", "end_key")},
        "epoch": "{conf_version}/{version}".format(**region["epoch"]),
        "leader": region["leader"]["store_id"] if region["leader"] else None,
        "peers": list(map(_peer, region["peers"])),
    }


def _peer(peer: Row) -> str:
    return f"{peer['peer_id']}@{peer['store_id']}{'' if peer['voter'] else ' (learner)'}"


def _execution(store: Row) -> Row:
    if "error" in store:
        return store
    restart = store["restart"]
    return {
        **{name: store[name] for name in ("address", "store_id", "mode")},
        "restart": {**restart, "regions": restart["region_count"], "raft_groups": restart["raft_group_count"]},
        "leads": store["leader_region_ids"],
        "admission": ["{kind} {outcome} region {region_id}".format(**row) for row in store["last_admission"]],
        "topology": ["{transition_id} {kind} {outcome}, {publish}".format(**row) for row in store["topology"]],
    }
