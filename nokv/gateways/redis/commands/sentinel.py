"""The commands with which clients of Sentinel find a server.

Every gateway is a Sentinel that names itself as the master, so the first one that answers a client is alive. A gateway
that has lost its cluster reports its master as down, and the client asks the next one.
"""

from nokv._ext.redis.replies import NULL_ARRAY, CommandError
from nokv.gateways.redis.core.call import Reply
from nokv.gateways.redis.core.client import Client
from nokv.gateways.redis.core.table import Family

family = Family("sentinel")


@family.on_connection("SENTINEL|GET-MASTER-ADDR-BY-NAME name", "allow_busy")
def master_address(client: Client, name: bytes) -> Reply:
    if name != client.server.settings.sentinel_name or client.server.unready_reason():
        return NULL_ARRAY
    host, port = _own_address(client)
    return host.encode(), b"%d" % port


@family.on_connection("SENTINEL|MASTERS", "allow_busy")
def masters(client: Client) -> Reply:
    return [master(client, client.server.settings.sentinel_name)]


@family.on_connection("SENTINEL|MASTER name", "allow_busy")
def master(client: Client, name: bytes) -> Reply:
    others = len(sentinels(client, name))
    flags = b"master,s_down,o_down" if client.server.unready_reason() else b"master"
    counts = {b"num-slaves": b"0", b"num-other-sentinels": b"%d" % others, b"quorum": b"1"}
    return _instance(name, _own_address(client), flags) | {b"role-reported": b"master"} | counts


@family.on_connection("SENTINEL|SENTINELS name", "allow_busy")
def sentinels(client: Client, name: bytes) -> list[Reply]:
    _check_name(client, name)
    return [
        _instance(peer.hex().encode(), address, b"sentinel") for peer, address in client.server.other_gateways().items()
    ]


@family.on_connection("SENTINEL|REPLICAS name", "allow_busy")
@family.on_connection("SENTINEL|SLAVES name", "allow_busy")
def replicas(client: Client, name: bytes) -> Reply:
    _check_name(client, name)
    return []


def _check_name(client: Client, name: bytes) -> None:
    if name != client.server.settings.sentinel_name:
        raise CommandError("ERR No such master with that name")


def _own_address(client: Client) -> tuple[str, int]:
    """Return --announce-addr, or else the address at which this client has reached the gateway."""
    client.server.is_discovered = True
    host, _, port = client.address("sockname").rpartition(":")
    return client.server.settings.announced_address or (host.strip("[]"), int(port))


def _instance(name: bytes, address: tuple[str, int], flags: bytes) -> dict[bytes, bytes]:
    host, port = address
    return {b"name": name, b"ip": host.encode(), b"port": b"%d" % port, b"flags": flags}
