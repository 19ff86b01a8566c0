"""Lists the families of commands, and adds them to the table in `nokv/gateways/redis/core/table.py`."""

from functools import cache

from nokv.gateways.redis.commands import (
    acl,
    bits,
    clients,
    dump,
    geo,
    groups,
    hash_expiry,
    hashes,
    hyperloglog,
    introspection,
    keys,
    lists,
    pubsub,
    scripts,
    sentinel,
    server,
    sets,
    sort,
    sorted_sets,
    streams,
    strings,
    tracking,
    transactions,
)


@cache
def install_commands() -> None:
    """Fill the table. Later calls do nothing."""
    types = strings, bits, hyperloglog, hashes, hash_expiry, lists, sets, sorted_sets, geo, streams, groups
    others = acl, clients, dump, introspection, keys, pubsub, scripts, sentinel, server, sort, tracking, transactions
    for family in (*(module.family for module in (*types, *others)), dump.server_family, keys.server_family):
        family.install()
