"""The certificates with which clients have connected to this process, so that their end can be announced in time.

A certificate is checked only in a handshake, so running programs notice nothing until they all fail to reconnect. The
record belongs to the process, as those of `latencies.py` do, and is used on its event loop.
"""

import logging
import ssl
import time
from collections.abc import Mapping
from typing import Any

from nokv.api.literal import printable
from nokv.rpc.roles import UNIT_PREFIX, Role
from nokv.rpc.tls import DAY_S, RENEW_DAYS, expiry_text

CLIENTS_MAX = 1000
"""Beyond this many clients, the one whose last connection is the oldest is forgotten."""
NAME_CHARS_MAX = 64

logger = logging.getLogger("nokv.tls")

_ends: dict[tuple[str, str], int] = {}  # by name and host, in the order of their last connections


def note_client(certificate: Mapping[str, Any], peer: str) -> None:
    """Record the verified certificate of a new connection. It replaces the one of that name from the same host."""
    subject = [pair for part in certificate.get("subject", ()) for pair in part]
    if not certificate or ("organizationalUnitName", UNIT_PREFIX + Role.NODE) in subject:
        return  # A server watches its own certificate.
    name = printable(dict(subject).get("commonName", "")[:NAME_CHARS_MAX])
    host = peer.removeprefix("ipv4:").removeprefix("ipv6:").rpartition(":")[0]
    end_s = int(ssl.cert_time_to_seconds(certificate["notAfter"]))
    is_new = _ends.pop((name, host), 0) != end_s  # The entry is inserted again below, as the newest.
    if is_new and (left_s := end_s - time.time()) < RENEW_DAYS * DAY_S:
        logger.warning("the certificate of the client %s at %s %s", name, host, expiry_text(left_s))
    _ends[name, host] = end_s
    if len(_ends) > CLIENTS_MAX:
        del _ends[next(iter(_ends))]


def client_expiries() -> dict[tuple[str, str], int]:
    """Return the expiry time in Unix seconds, by the name and the host of each client.

    A certificate that expired over a day ago is left out, because its client may well be gone for good.
    """
    oldest_s = time.time() - DAY_S
    return {client: end_s for client, end_s in _ends.items() if end_s > oldest_s}
