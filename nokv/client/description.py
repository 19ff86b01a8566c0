"""Reads cluster.json as far as a client needs it. `nokv/local` writes it.

The file describes a local cluster, or names the coordinators of a cluster on several machines.
"""

import os
from typing import Any

from nokv.errors import NoKVError, UsageError

DESCRIPTION = "cluster.json"
FORMAT = 1
CLIENT = "admin"
"""The name of the certificate that clients use."""


def is_local_cluster(folder: str) -> bool:
    """Return True if `folder` describes a local cluster. A database is not one, whatever other files it holds."""
    return os.path.isfile(os.path.join(folder, DESCRIPTION)) and not os.path.exists(os.path.join(folder, "CURRENT"))


def read_description(folder: str) -> dict[str, Any]:
    """Return the description in `folder`. Raise FileNotFoundError, or UsageError if it is malformed."""
    import json

    from nokv.env.text import decode_text

    path = os.path.join(folder, DESCRIPTION)
    with open(path, "rb") as file:
        data = file.read()
    try:
        description: dict[str, Any] = json.loads(decode_text(data, path))
        its_format = description["format"]
    except NoKVError:
        raise
    except (ValueError, KeyError, TypeError) as error:
        raise UsageError(f"{path} is not a cluster description: {error}") from None
    if its_format != FORMAT:
        raise UsageError(f"{path}: format {its_format} is not {FORMAT}", hint="use the matching nokv")
    return description


def coordinators_in(description: dict[str, Any], folder: str) -> tuple[str, ...]:
    """Return the addresses of the coordinators that `folder` describes. Raise UsageError if it has none."""
    try:
        if "outside" in description:  # a cluster on other machines
            addresses = tuple(map(str, description["outside"]["coordinators"]))
        else:
            processes = description["processes"]
            addresses = tuple(str(process["address"]) for process in processes if process["role"] == "coordinator")
    except (KeyError, TypeError) as error:
        raise UsageError(f"{os.path.join(folder, DESCRIPTION)} is not a cluster description: {error}") from None
    if not addresses:
        raise UsageError(f"the cluster in {folder} has no coordinator", hint="for etcd, connect to etcd://HOST:PORT")
    return addresses


def client_tls_dir(description: dict[str, Any], folder: str) -> str | None:
    """Return the folder of the clients' certificate, or None without TLS. A relative path starts at `folder`."""
    if "outside" in description:
        tls_dir = description["outside"].get("tls_dir")
        return os.path.normpath(os.path.join(folder, str(tls_dir))) if tls_dir else None
    authority = description.get("tls_dir")
    return os.path.join(str(authority), CLIENT) if authority else None
