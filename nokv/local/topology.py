"""The topology file: one JSON file that names meta-roots, coordinator, stores and first regions.

    { "max_retries": 5,
      "meta_root":   { "peers": [ { "node_id": 1, "addr": "...", "work_dir": "..." }, ... ] },
      "coordinator": { "addr": "...", "docker_addr": "...", "work_dir": "...", "docker_work_dir": "..." },
      "stores":      [ { "store_id": 1, "addr": "...", "docker_addr": "...", "work_dir": "..." }, ... ],
      "regions":     [ { "id": 1, "start_key": "", "end_key": "-", "peers": [ { "store_id": 1, "peer_id": 101 } ] } ] }

Addresses are read at every start. Regions are read only once, to bootstrap the cluster; after that, routes come from
the coordinator. A key is text, `hex:...` or `base64:...`, and an empty key or `-` means unbounded. "pd" is another name
for "coordinator". Its "standbys" are the addresses of further coordinators, which `nokv cluster up` starts. An unknown
field is an error.
"""

import base64
import difflib
import itertools
import json
import os
import re
from pathlib import Path
from typing import Any

import msgspec

from nokv.env.paths import expand_home
from nokv.env.text import decode_text
from nokv.errors import NotFound, NotSupported, UsageError
from nokv.local.cluster import ProcessSpec
from nokv.rpc.tls import split_address


class RootPeer(msgspec.Struct, forbid_unknown_fields=True):
    node_id: int
    addr: str
    docker_addr: str = ""
    work_dir: str = ""
    docker_work_dir: str = ""


class MetaRootSection(msgspec.Struct, forbid_unknown_fields=True):
    peers: list[RootPeer] = []


class CoordinatorSection(msgspec.Struct, forbid_unknown_fields=True):
    addr: str
    docker_addr: str = ""
    work_dir: str = ""
    docker_work_dir: str = ""
    standbys: list[str] = []


class StoreSection(msgspec.Struct, forbid_unknown_fields=True):
    store_id: int
    addr: str
    docker_addr: str = ""
    work_dir: str = ""
    docker_work_dir: str = ""


class RegionPeer(msgspec.Struct, forbid_unknown_fields=True):
    store_id: int
    peer_id: int


class RegionSection(msgspec.Struct, forbid_unknown_fields=True):
    id: int
    start_key: str = ""
    end_key: str = ""
    peers: list[RegionPeer] = []


class Topology(msgspec.Struct, forbid_unknown_fields=True):
    coordinator: CoordinatorSection
    stores: list[StoreSection]
    max_retries: int = 5
    meta_root: MetaRootSection = msgspec.field(default_factory=MetaRootSection)
    regions: list[RegionSection] = []


SECTIONS: dict[str, type[msgspec.Struct]] = {
    "$": Topology,
    "$.meta_root": MetaRootSection,
    "$.meta_root.peers[]": RootPeer,
    "$.coordinator": CoordinatorSection,
    "$.stores[]": StoreSection,
    "$.regions[]": RegionSection,
    "$.regions[].peers[]": RegionPeer,
}
"""The type of each object, by its path in msgspec's errors without the list indexes."""


def parse_region_key(text: str) -> bytes:
    """Parse a region boundary from the topology file. Raise UsageError if it is malformed."""
    try:
        if text in ("", "-"):
            return b""
        if text.startswith("hex:"):
            return bytes.fromhex(text.removeprefix("hex:"))
        if text.startswith("base64:"):
            return base64.b64decode(text.removeprefix("base64:"), validate=True)
    except ValueError as error:
        raise UsageError(f"region key {text!r}: {error}") from None
    return text.encode()


def load_topology(path: str) -> Topology:
    """Read and validate a topology file. Raise NotFound, or a UsageError that names the position and the mistake."""
    try:
        data = Path(expand_home(os.fspath(path))).read_bytes()
    except FileNotFoundError:
        raise NotFound(f"no topology file {path}", hint="start from raft_config.example.json") from None
    text = decode_text(data, path)
    try:
        document = json.loads(text, object_pairs_hook=_object)
        if isinstance(document, dict):
            document = _object([("coordinator" if name == "pd" else name, value) for name, value in document.items()])
        topology = msgspec.convert(document, Topology)
    except json.JSONDecodeError as error:
        hint = _json_hint(text, error.pos)
        problem = error.msg.removesuffix(" at")
        raise UsageError(f"{path}:{error.lineno}: {problem} at column {error.colno}", hint=hint) from None
    except RecursionError:
        raise UsageError(f"{path}: too many brackets") from None
    except msgspec.ValidationError as error:
        raise UsageError(f"{path}: {error}", hint=_did_you_mean(str(error))) from None
    _check(topology, path)
    return topology


def _json_hint(text: str, position: int) -> str:
    """Return a hint for a common JSON mistake at `position`, or an empty string."""
    if not text.strip():
        return "the file is empty: start from raft_config.example.json"
    following = text[position:]
    if following.startswith(("“", "”", "„", "‘", "’", "'")):
        return 'JSON takes straight double quotes only: "'
    if following.startswith(("//", "#", "/*")):
        return "JSON has no comments"
    if text[:position].rstrip().endswith(",") or following.startswith(","):
        return "the last entry of a list or an object has no comma after it"
    return ""


def _object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """Return the fields of a JSON object. `json` would silently keep the last of two with the same name."""
    fields = dict(pairs)
    if len(fields) != len(pairs):
        names = [name for name, _ in pairs]
        twice = next(name for name in names if names.count(name) > 1)
        raise UsageError(f"the topology file names `{twice}` twice in one object", hint="keep one of them")
    return fields


def check_processes(topology: Topology, path: str) -> None:
    """Check that all processes of the file can run together. Raise UsageError for bad or duplicate addresses and paths.

    A server that only looks up its own entry does not call this, so a mistake in another entry does not stop it.
    """
    named: list[tuple[str, RootPeer | CoordinatorSection | StoreSection]] = [
        *((f"meta-root {peer.node_id}", peer) for peer in topology.meta_root.peers),
        ("the coordinator", topology.coordinator),
        *((f"coordinator {n}", CoordinatorSection(addr)) for n, addr in enumerate(topology.coordinator.standbys, 2)),
        *((f"store {store.store_id}", store) for store in topology.stores),
    ]
    wrong: list[str] = []
    for address_field, directory_field in (("addr", "work_dir"), ("docker_addr", "docker_work_dir")):
        # These map a host with a port, and a host with a directory, to the first process that uses it.
        port_users: dict[tuple[str, int], str] = {}
        directory_users: dict[tuple[str, str], str] = {}
        for name, section in named:
            address = getattr(section, address_field)
            directory = getattr(section, directory_field)
            if not address and address_field == "docker_addr":
                continue
            try:
                host, port = split_address(address, f"{address_field} of {name}")
            except UsageError as error:
                wrong.append(str(error))
                host, port = address, 0  # Only its directory can still be checked.
            host = "127.0.0.1" if host == "localhost" else host
            if port:
                first = port_users.setdefault((host, port), name)
                if first != name:
                    wrong.append(f"{first} and {name} have the same {address_field} {address}")
            if directory:
                first = directory_users.setdefault((host, os.path.normpath(directory)), name)
                if first != name:
                    wrong.append(f"{first} and {name} have the same {directory_field} {directory}")
    if wrong:
        raise UsageError(f"{path}: {'; '.join(wrong)}", hint="give each process an address and a directory of its own")


def _did_you_mean(message: str) -> str:
    """Return a hint for a msgspec error such as "Object contains unknown field `adr` - at `$.stores[0]`"."""
    quoted = message.split("`")[1::2]  # the parts between backticks
    if "unknown field" in message and quoted:
        field, *paths = quoted  # The error has no path for a field of the outermost object.
        path = re.sub(r"\[[^]]*\]", "[]", paths[0]) if paths else "$"  # $.stores[0] becomes $.stores[]
        known = SECTIONS.get(path, Topology).__struct_fields__
        near = difflib.get_close_matches(field, known, n=1)
        return f"did you mean `{near[0]}`?" if near else f"known here: {', '.join(known)}"
    return "compare it with raft_config.example.json"


def _check(topology: Topology, path: str) -> None:
    """Check that ids are unique, that peers refer to listed stores, and that regions do not overlap."""
    for what, ids in (
        ("store_id", [store.store_id for store in topology.stores]),
        ("node_id", [peer.node_id for peer in topology.meta_root.peers]),
        ("region id", [region.id for region in topology.regions]),
        ("peer_id", [peer.peer_id for region in topology.regions for peer in region.peers]),
    ):
        twice = sorted({number for number in ids if ids.count(number) > 1})
        if twice:
            raise UsageError(f"{path}: {what} {twice[0]} appears twice")
        if any(number <= 0 for number in ids):
            raise UsageError(f"{path}: {what}s start at 1")
    stores = {store.store_id for store in topology.stores}
    ranges = []
    for region in topology.regions:
        for peer in region.peers:
            if peer.store_id not in stores:
                raise UsageError(f"{path}: region {region.id} names store {peer.store_id}, which is not listed")
        start, end = parse_region_key(region.start_key), parse_region_key(region.end_key)
        if end and start >= end:
            raise UsageError(f"{path}: region {region.id} ends before it starts")
        ranges.append((start, end, region.id))
    ranges.sort()
    for (_, end, first), (start, _, second) in itertools.pairwise(ranges):
        if not end or start < end:
            raise UsageError(f"{path}: regions {first} and {second} overlap")


def load_scoped(path: str, scope: str, only: type | None = None) -> Topology:
    """Load a topology file, with each `addr` and `work_dir` set to the value for `scope` ("host" or "docker").

    With `only`, sections of another class stay as they are, and need no `docker_addr`."""
    topology = load_topology(path)
    sections: list[tuple[str, RootPeer | CoordinatorSection | StoreSection]] = [
        *((f"meta_root.peers node {peer.node_id}", peer) for peer in topology.meta_root.peers),
        ("coordinator", topology.coordinator),
        *((f"store {store.store_id}", store) for store in topology.stores),
    ]
    for what, section in sections:
        if only is not None and not isinstance(section, only):
            continue
        if scope != "host":
            if not section.docker_addr:
                raise UsageError(f"{path}: {what} has no docker_addr", hint="give it one, or use --scope host")
            section.addr, section.work_dir = section.docker_addr, section.docker_work_dir
        section.work_dir = expand_home(section.work_dir)
    return topology


def root_peer(topology: Topology, node_id: int) -> RootPeer:
    """Return the entry of a meta-root. Raise NotFound, listing the known ids, if there is none."""
    return _by_id(topology.meta_root.peers, "node_id", node_id, "meta-root")


def store_section(topology: Topology, store_id: int) -> StoreSection:
    return _by_id(topology.stores, "store_id", store_id, "store")


def _by_id[S: (RootPeer, StoreSection)](sections: list[S], name: str, number: int, what: str) -> S:
    for section in sections:
        if getattr(section, name) == number:
            return section
    known = ", ".join(str(getattr(section, name)) for section in sections) or "none"
    raise NotFound(f"the topology file lists no {what} {number}", hint=f"it lists {known}")


def process_specs(topology: Topology) -> list[ProcessSpec]:
    """Return the file's processes with their host addresses, as the plan of a local cluster."""
    if not topology.meta_root.peers:
        raise UsageError("the topology file names no meta_root.peers")
    check_processes(topology, "the topology file")
    plan = [ProcessSpec("meta-root", peer.node_id, peer.addr, peer.work_dir) for peer in topology.meta_root.peers]
    plan.append(ProcessSpec("coordinator", 1, topology.coordinator.addr, topology.coordinator.work_dir))
    for number, address in enumerate(topology.coordinator.standbys, start=2):
        plan.append(ProcessSpec("coordinator", number, address))
    return plan + [ProcessSpec("store", store.store_id, store.addr, store.work_dir) for store in topology.stores]


def first_region(topology: Topology) -> list[RegionPeer]:
    """Return the peers of the file's only region. The first is the seed, and the region is expanded to the others."""
    if not topology.regions:
        return []
    region = topology.regions[0]
    whole = parse_region_key(region.start_key) == parse_region_key(region.end_key) == b""
    if len(topology.regions) > 1 or region.id != 1 or not whole:
        raise NotSupported(
            "a cluster begins as region 1 over the whole key space",
            hint="list one region without start_key and end_key",
        )
    if not region.peers:
        raise UsageError("region 1 has no peers")
    return region.peers
