"""The fuzz targets for site.json and members.json."""

import json
from contextlib import suppress
from dataclasses import replace

import msgspec

from nokv.env.whole import json_checksum
from nokv.local.site import Node, Site, _topology, decode_site, parse_machine
from nokv.local.topology import process_specs
from nokv.rpc.folder import Members, Standing, decode_members, encode_members
from tests.fuzz.target import Target

HOSTS = ["10.0.0.1,zone=a", "0.0.0.0,advertise=db2.example.com", "fd00::3", "10.0.0.4"]


def parse(data):
    site = decode_site(bytes(data), "site.json")
    roles = [spec.role for spec in process_specs(_topology(site.active))]
    assert roles.count("meta-root") in (1, 3) and roles.count("store") == len(site.active)
    return site.folders, [site.nodes[node.replaced_by - 1] for node in site.nodes]


def sites():
    nodes = [
        Node(replace(parse_machine(text, "--host"), topology="topology.json", number=number), has_meta_root=True)
        for number, text in enumerate(HOSTS, 1)
    ]
    nodes[1].replaced_by = 4
    corpus = [Site(1, nodes[:1]), Site(1, nodes, parse_machine("10.0.0.9", "--source"))]
    return Target([msgspec.json.encode(site) for site in corpus], parse, (2, 20, 640))


def parse_members(data):
    members = decode_members(bytes(data), "members.json")
    assert decode_members(encode_members(members), "members.json") == members
    return members


def seal_members(data):
    with suppress(ValueError, AttributeError, RecursionError):
        fields = {name: value for name, value in json.loads(data).items() if name != "crc32c"}
        data[:] = json.dumps({**fields, "crc32c": json_checksum(fields)}).encode()


def site_members():
    known = Members("0123456789abcdef-1a2b", ("10.0.0.1:2379", "[fd00::3]:2379"), {1: "db1:2380"}, Standing.JOINS)
    return Target([encode_members(Members()), encode_members(known)], parse_members, (1, 20, 640), None, seal_members)
