"""CLIENT TRACKING. `nokv/gateways/redis/core/tracking.py` sends the invalidations."""

from nokv._ext.redis.replies import CommandError, Members
from nokv.gateways.redis.core.arguments import choice, integer, options
from nokv.gateways.redis.core.call import OK, Reply
from nokv.gateways.redis.core.client import Client
from nokv.gateways.redis.core.table import Family
from nokv.gateways.redis.core.tracking import Tracking

family = Family("connection")

_OPTIONS = {b"REDIRECT": 1, b"PREFIX": 1, b"BCAST": 0, b"OPTIN": 0, b"OPTOUT": 0, b"NOLOOP": 0}


@family.on_connection("CLIENT|TRACKING ON|OFF [REDIRECT id] [PREFIX prefix] [BCAST] [OPTIN|OPTOUT] [NOLOOP]")
def tracking(client: Client, switch: bytes, *words: bytes) -> Reply:
    server, pairs = client.server, list(options(words, _OPTIONS))
    turns_off = choice(switch, b"ON", b"OFF") == 1
    if turns_off:
        server.tracker.stop(client)
        return OK
    if server.state.has_peers:
        raise CommandError(
            "ERR CLIENT TRACKING needs a directory: on a cluster, writes at other gateways would be missed"
        )

    # Check the options. PREFIX may be repeated, and the invalidations go to the `receiver`.
    given = dict(pairs)
    prefixes = tuple(values[0] for name, values in pairs if name == b"PREFIX")
    mode = [name.lower() for name in (b"BCAST", b"OPTIN", b"OPTOUT") if name in given]
    (receiver_id,) = given.get(b"REDIRECT", [None])
    receiver = client if receiver_id is None else server.clients.get(integer(receiver_id))
    if receiver is None:
        raise CommandError("ERR The client ID you want redirect to does not exist")
    if receiver is client and client.output.protocol == 2:
        raise CommandError("ERR CLIENT TRACKING needs RESP3 or REDIRECT, or no invalidation could be sent")
    if len(mode) > 1:
        raise CommandError("ERR BCAST, OPTIN and OPTOUT exclude each other")
    if prefixes and mode != [b"bcast"]:
        raise CommandError("ERR PREFIX option requires BCAST mode to be enabled")

    if mode == [b"bcast"] and not prefixes:  # The empty prefix matches every key.
        prefixes = (b"",)

    # Start tracking, or change the options of a client that tracks already.
    skips_own_writes = b"NOLOOP" in given
    if (current := client.tracking) is None:
        server.tracker.start(Tracking(server.tracker, client, receiver, mode, prefixes, skips_own_writes))
    elif current.mode != mode:
        raise CommandError("ERR You can't switch the mode before disabling tracking for this client")
    else:
        current.receiver = receiver
        current.skips_own_writes = skips_own_writes
        current.prefixes = tuple(dict.fromkeys(current.prefixes + prefixes))
    return OK


@family.on_connection("CLIENT|CACHING YES|NO")
def caching(client: Client, answer: bytes) -> Reply:
    """All reads are tracked in any case. An invalidation of a key that the client has not cached does no harm."""
    needed = b"optout" if choice(answer, b"YES", b"NO") else b"optin"
    if client.tracking is None or client.tracking.mode != [needed]:
        raise CommandError(f"ERR this is only valid when tracking is enabled in {needed.decode().upper()} mode.")
    return OK


@family.on_connection("CLIENT|GETREDIR")
def getredir(client: Client) -> int:
    """Return the id of the client that gets the invalidations, 0 without a redirection, or -1 if tracking is off."""
    if client.tracking is None:
        return -1
    return 0 if client.tracking.receiver is client else client.tracking.receiver.id


@family.on_connection("CLIENT|TRACKINGINFO")
def trackinginfo(client: Client) -> Reply:
    flags, prefixes = [b"off"], []
    if current := client.tracking:
        flags = [b"on", *current.mode] + ([b"noloop"] if current.skips_own_writes else [])
        prefixes = list(current.prefixes)
    return {b"flags": Members(flags), b"redirect": getredir(client), b"prefixes": prefixes}
