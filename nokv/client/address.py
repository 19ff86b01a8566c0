"""Parses the address of a store, for `connect`, `connect_async` and `Cache` (docs/reference/client.md)."""

import os
import re
from collections.abc import Sequence
from typing import NamedTuple

from nokv.client.description import client_tls_dir, coordinators_in, is_local_cluster, read_description
from nokv.env.paths import expand_home, local_path
from nokv.errors import UsageError

SCHEMES = ("nokv", "etcd", "etcds", "tikv")

AddressLike = str | os.PathLike[str] | Sequence[str]


class Address(NamedTuple):
    """The servers of a store. `login` is the percent-encoded USER or USER:PASSWORD before the @, and is never printed.

    `tls_dir` is the client certificate of a local cluster that has TLS."""

    scheme: str
    hosts: tuple[str, ...]
    login: str = ""
    tls_dir: str | None = None

    def __repr__(self) -> str:
        return f"{self.scheme}://{','.join(self.hosts)}"

    @property
    def url(self) -> str:
        """The text that `parse_address` reads. Unlike `str`, it contains the login."""
        login = f"{self.login}@" if self.login else ""
        return f"{self.scheme}://{login}{','.join(self.hosts)}"


def locate(address: AddressLike, *, names_are_paths: bool = False) -> Address | str:
    """Return the servers that `address` names, or the path if it names a directory of the engine.

    A plain name such as "data" is a path if that folder exists, or with `names_are_paths`. Otherwise it raises
    UsageError, so that a host without its port does not become a new, empty database."""
    if isinstance(address, str):
        path = _path_in(address, names_are_paths)
    else:
        path = local_path(address) if isinstance(address, os.PathLike | bytes) else None

    if path is None:
        return parse_address(address)  # type: ignore[arg-type]
    if not is_local_cluster(path):
        return path
    # The folder of a local cluster stands for the coordinators that it describes.
    folder = os.path.abspath(path)
    description = read_description(folder)
    return Address("nokv", coordinators_in(description, folder), tls_dir=client_tls_dir(description, folder))


def _path_in(text: str, names_are_paths: bool) -> str | None:
    """Return the path that `text` stands for, or None if it should be read as the address of servers."""
    if (path := directory_of(text)) is not None:
        # With `names_are_paths`, a folder whose name really begins with "file:" is meant if it exists.
        return local_path(text if names_are_paths and os.path.isdir(text) else path)
    if ":" in text and re.fullmatch(r"[a-z]+://.+|[^/]+:\d+", text):  # a URL, or HOST:PORT
        return None
    # It is surely a path if the caller says so, if it begins like one, or if the folder exists.
    if names_are_paths or text.startswith(("/", "./", "../", "~/")) or os.path.isdir(expand_home(text)):
        return local_path(text)
    if ":" in text or "," in text or not text.strip():
        return None  # It was probably meant as a list of servers, so `parse_address` should report what is wrong.
    if "/" in text:
        return local_path(text)
    # A bare word could be a host without its port as well as a new directory.
    raise UsageError(
        f"{text!r} is not an address, and no folder has this name",
        hint=f"HOST:PORT for a cluster, or file:{text} for a new directory",
    )


def directory_of(address: str | Sequence[str]) -> str | None:
    """Return the path in "file:PATH" or "file://PATH", or None for any other address, such as a host named file."""
    if not isinstance(address, str) or not address.startswith("file:"):
        return None
    after_scheme = address.removeprefix("file:")
    if after_scheme.split(",")[0].isdigit():  # the port of a host
        return None
    if not (path := after_scheme.removeprefix("//")):
        raise UsageError(f"{address!r} names no directory", hint="file:data, or file:///var/lib/data")
    return path


def parse_address(addresses: str | Sequence[str]) -> Address:
    """Parse a list of hosts or a comma-separated string. Hosts after the first may repeat its scheme."""
    from nokv.client.arguments import coordinator_addresses

    text = (addresses if isinstance(addresses, str) else ",".join(addresses)).strip()
    scheme, separator, servers = text.partition("://")
    if not separator:
        return Address("nokv", coordinator_addresses(text))
    if scheme not in SCHEMES:
        raise UsageError(f"{scheme[:40]}:// is not a kind of server", hint=", ".join(f"{s}://" for s in SCHEMES))
    # Each part is [LOGIN@]HOST,HOST. Only the login of the first one counts.
    parts = [part.rpartition("@") for part in servers.split(f",{scheme}://")]
    hosts = [host.strip().rstrip("/") for _, _, listed in parts for host in listed.split(",")]
    if any("/" in host for host in hosts):
        raise UsageError("an address has one scheme and no path", hint=f"{scheme}://HOST:PORT,HOST:PORT")
    login, _, _ = parts[0]
    if login and not scheme.startswith("etcd"):
        raise UsageError(f"{scheme}:// takes no user name")
    return Address(scheme, coordinator_addresses(hosts), login)
