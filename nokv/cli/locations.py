"""Decides what the name of a target stands for. Every command, `copy` and the shell use `resolve_target`."""

import os
import re
from typing import Literal, NamedTuple

import click

from nokv.api.literal import printable
from nokv.cli.connections import connection_of, is_connection_name
from nokv.cli.streams import shield_output_from
from nokv.env.paths import expand_home
from nokv.errors import NotFound

NAMED_TLS_DIR = "nokv.cli.named_tls_dir"
"""The key under which `use_target` leaves the certificate in the context of the running command."""


class Location(NamedTuple):
    """A database directory ("workdir"), the directory of a local cluster ("directory"), or servers ("coordinator")."""

    kind: Literal["workdir", "directory", "coordinator"]
    address: str  # a path, a URL, or a list of HOST:PORT
    tls_dir: str | None = None  # the certificate that belongs to the name


def resolve_target(text: str) -> Location:
    """Return the location that `text` names. A path that does not exist counts as a database directory.

    `@NAME` never yields such a path, so no command can create it. Raise NotFound if it leads nowhere."""
    if is_connection_name(text):
        return _resolve_name(text.rstrip("/"))

    # "file:PATH" is a folder, unless a file really has that whole name.
    if text.startswith("file:") and not os.path.lexists(text):
        from nokv.client.address import directory_of

        if (path := directory_of(text)) is not None:
            return _folder(path)

    # A URL always names servers. HOST:PORT does so unless a file has that name.
    if "://" in text or (re.fullmatch(r"[^/]+:\d+", text) and not os.path.exists(text)):
        shield_output_from(text)
        return Location("coordinator", text)
    return _folder(text)


def use_target(text: str) -> Location:
    """Resolve the running command's target, and adopt its certificate. The address of coordinators has no nokv://."""
    location = resolve_target(text)
    if location.tls_dir is not None:
        click.get_current_context().meta[NAMED_TLS_DIR] = location.tls_dir
    if location.kind == "coordinator":
        return location._replace(address=location.address.removeprefix("nokv://").rstrip("/"))
    return location


def _resolve_name(name: str) -> Location:
    """Return the location of `@NAME`. An existing folder of that name wins over the connection, with a warning."""
    if os.path.isdir(name):
        warning = f"warning  using the folder {name}, not a named connection; write ./{name} if you mean the folder"
        click.echo(printable(warning), err=True)
        return _folder(f"./{name}")
    connection = connection_of(name)
    found = resolve_target(connection.address)
    if found.kind == "workdir" and not os.path.exists(found.address):
        hint = "correct its address in connections.toml, or create the database by its path"
        raise NotFound(f"{name} stands for the folder {found.address}, which does not exist", hint=hint)
    return found._replace(tls_dir=connection.tls_dir or found.tls_dir)


def _folder(path: str) -> Location:
    """Return the location of a path, which is a local cluster if it has a cluster.json."""
    path = expand_home(path)
    return Location("directory" if os.path.isfile(os.path.join(path, "cluster.json")) else "workdir", path)
