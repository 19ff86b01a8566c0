"""Reads cluster.json, the description of a local cluster, as far as a client needs it. `nokv/local` writes it."""

from __future__ import annotations

import os
from typing import Any

from nokv.errors import NoKVError, UsageError

__all__ = ["CLIENT", "FORMAT", "client_tls_dir", "coordinators_in", "is_local_cluster", "read_description"]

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
        found = description["format"]
    except NoKVError:
        raise
    except (ValueError, KeyError, TypeError) as error:
        raise UsageError(f"{path} is not a cluster description: {error}") from None
    if found != FORMAT:
        raise UsageError(f"{path}: format {found} is not {FORMAT}", hint="use the matching nokv")
    return description


def coordinators_in(description: dict[str, Any], folder: str) -> tuple[str, ...]:
    """Return the addresses of the coordinators of the local cluster in `folder`. Raise UsageError if it has none."""
    try:
        if "outside" in description:
            hint = f"connect to {','.join(description['outside']['coordinators'])}"
            raise UsageError(f"{folder} has only this machine's part of a cluster", hint=hint)
        found = tuple(str(each["address"]) for each in description["processes"] if each["role"] == "coordinator")
    except (KeyError, TypeError) as error:
        raise UsageError(f"{os.path.join(folder, DESCRIPTION)} is not a cluster description: {error}") from None
    if not found:
        raise UsageError(f"the cluster in {folder} has no coordinator", hint="for etcd, connect to etcd://HOST:PORT")
    return found


def client_tls_dir(authority: object) -> str | None:
    """Return the folder of the clients' certificate, given that of the cluster's authority, or None without TLS."""
    return os.path.join(str(authority), CLIENT) if authority else None
