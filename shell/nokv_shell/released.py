"""Adds the kinds and fields of release 0.1.0 to the documents that the shell prints with `--output json`.

Existing scripts read those fields. `--json` and `--output jsonl` print the documents of `nokv` unchanged. Pure.
"""

from __future__ import annotations

from typing import Any

__all__ = ["ROW_KINDS", "released_document", "released_row"]

Row = dict[str, Any]
ROW_KINDS = {"entries": "scan", "root-log": "root-log", "values": "values", "exists": "exists"}


def released_document(kind: str, payload: Row) -> tuple[str, Row]:
    added: Row = {}
    if kind == "stats":
        added = payload["stats"]
    elif kind == "regions":
        added = {"rows": [_region(region) for region in payload["regions"]]}
    elif kind == "stores":
        added = {"rows": [{**s, "liveness": s["state"].replace("silent", "down")} for s in payload["stores"]]}
    elif kind == "execution":
        added = {"rows": [_execution(store) for store in payload.get("stores", [payload])]}
    return "get" if kind == "value" else kind, {**payload, **added}


def released_row(row: Row) -> Row:
    token = row.get("token")
    return row if token is None else {**row, "revision": token.get("revision", 0), "term": token.get("term", 0)}


def _region(region: Row) -> Row:
    return {
        **{name: region[name] for name in ("id", "start_key", "end_key")},
        "epoch": "{conf_version}/{version}".format(**region["epoch"]),
        "leader": region["leader"]["store_id"] if region["leader"] else None,
        "peers": [f"{p['peer_id']}@{p['store_id']}{'' if p['voter'] else ' (learner)'}" for p in region["peers"]],
    }


def _execution(store: Row) -> Row:
    if "error" in store:
        return store
    restart = store["restart"]
    return {
        **{name: store[name] for name in ("address", "store_id", "mode")},
        "restart": {**restart, "regions": restart["region_count"], "raft_groups": restart["raft_group_count"]},
        "leads": store["leader_region_ids"],
        "admission": ["{kind} {outcome} region {region_id}".format(**one) for one in store["last_admission"]],
        "topology": ["{transition_id} {kind} {outcome}, {publish}".format(**one) for one in store["topology"]],
    }
