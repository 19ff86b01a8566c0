"""What a folder of `nokv cluster init` knows about its cluster, beyond what it was given (FOLDER/members.json).

A *site* is the directory that this command fills. Each *folder* in it has a certificate and the cluster's addresses,
and is copied to a machine or a client. To *found* a cluster is to start it for the first time.

A cluster gets its id when it is founded, which is after the folders were copied. A folder is bound to its site by the
certificate, and to the cluster by the first answer that names an id. From then on its users refuse every other cluster,
and its machine never founds one. The file also has the members' present addresses, which outlive those in cluster.json.

The folder is found through the certificate, because that is handed on wherever the addresses are: to gateways, to
backups, and into pickles. Any process may replace the file at any time, and the last one wins. That is enough, because
every writer repeats what the cluster tells it. docs/internals/formats/site.md describes the file.
"""

import json
import logging
import os
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from enum import StrEnum
from pathlib import Path

from nokv.env.whole import json_checksum, replacing
from nokv.errors import UsageError, WrongCluster
from nokv.rpc.tls import Tls, split_address

SITE_FILE = "site.json"
"""Marks the folder that `nokv cluster init` has filled."""
OWN_FOLDER = "."
"""The `tls_dir` of the folders that `nokv cluster init` writes."""
MEMBERS_FILE = "members.json"
FORMAT = 1
MEMBERS_BYTES_MAX = 1 << 20

logger = logging.getLogger("nokv.rpc")


class Standing(StrEnum):
    """The relation of a machine to its cluster."""

    FOUNDS = "founds"
    """It may found the cluster, as long as it knows no id."""
    JOINS = "joins"
    """It may only join a cluster that exists."""
    LEFT = "left"
    """It has been removed from the cluster."""


@dataclass(frozen=True, slots=True)
class Members:
    """The contents of members.json. `cluster_id` is "" until it is known, and `meta_roots` has addresses by id."""

    cluster_id: str = ""
    coordinators: tuple[str, ...] = ()
    meta_roots: Mapping[int, str] = field(default_factory=dict)
    standing: Standing = Standing.FOUNDS


def encode_members(members: Members) -> bytes:
    roots = {str(number): address for number, address in members.meta_roots.items()}
    fields = {"format": FORMAT, **asdict(members), "meta_roots": roots}
    return json.dumps({**fields, "crc32c": json_checksum(fields)}, indent=2).encode() + b"\n"


def decode_members(data: bytes, path: str) -> Members:
    """Parse members.json. Raise UsageError unless `encode_members` could have written it."""
    try:
        if len(data) > MEMBERS_BYTES_MAX:
            raise ValueError(f"it is larger than {MEMBERS_BYTES_MAX} bytes")
        fields = json.loads(data)
        if fields["format"] != FORMAT:
            raise ValueError(f"format {fields['format']!r} is not {FORMAT}")
        if fields.pop("crc32c") != json_checksum(fields):
            raise ValueError("its checksum is wrong")
        roots = {int(number): address for number, address in fields["meta_roots"].items()}
        for address in (*fields["coordinators"], *roots.values()):
            split_address(address)
        return Members(str(fields["cluster_id"]), tuple(fields["coordinators"]), roots, Standing(fields["standing"]))
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError, UsageError) as error:
        raise UsageError(f"{path} cannot be read: {error}", hint="copy it from the site again, or delete it") from None


def read_members(folder: Path) -> Members:
    """Return what the folder knows. A folder of release 0.8.0 has no such file until it first reaches its cluster."""
    try:
        with open(folder / MEMBERS_FILE, "rb") as file:
            return decode_members(file.read(MEMBERS_BYTES_MAX + 1), file.name)  # One more reveals a larger file.
    except FileNotFoundError:
        return Members()


def write_members(folder: Path, members: Members) -> None:
    with replacing(str(folder / MEMBERS_FILE)) as file:
        os.fchmod(file.fileno(), 0o644)  # It has no secret, and its writer may be another user than the next reader.
        file.write(encode_members(members))


class SiteFolder:
    """A folder of a site, as its programs, commands and servers use it. The methods read and write files."""

    def __init__(self, path: Path, given: Sequence[str], number: int = 0) -> None:
        self.path = path
        self.number = number
        """The number of its machine, or 0 if it is no machine's folder."""
        self._given = given  # the addresses of the coordinators in cluster.json

    @classmethod
    def of(cls, tls: Tls | None, coordinators: Iterable[str]) -> SiteFolder | None:
        """Return the folder of this certificate, or None unless it is a site's and knows one of the coordinators.

        The second condition leaves a certificate free for other clusters of the same authority.
        """
        if tls is None or tls.directory is None:
            return None
        path = tls.files.certificate.parent
        try:
            description = json.loads((path / "cluster.json").read_bytes())
            if description["outside"]["tls_dir"] != OWN_FOLDER:
                return None
            number = description.get("machine", {}).get("number", 0)
            found = cls(path, list(description["outside"]["coordinators"]), number)
        except OSError, ValueError, KeyError, TypeError, AttributeError:
            return None  # Only the certificate was asked for, so a file beside it is no reason to fail.
        return None if set(coordinators).isdisjoint(found.coordinators()) else found

    def coordinators(self) -> list[str]:
        """Return all addresses that may lead to the cluster. If it has changed, the present ones come first."""
        known = read_members(self.path).coordinators
        return list(self._given if set(known) <= set(self._given) else dict.fromkeys([*known, *self._given]))

    def learn(
        self,
        cluster_id: str,
        coordinators: Sequence[str] = (),
        meta_roots: Mapping[int, str] | None = None,
        *,
        has_left: bool = False,
    ) -> None:
        """Record a coordinator's answer, if the folder is writable. Raise WrongCluster if it is another cluster's."""
        known = read_members(self.path)
        if not cluster_id:
            return
        if known.cluster_id not in ("", cluster_id):
            message = f"{self.path} belongs to cluster {known.cluster_id}, and has reached cluster {cluster_id}"
            raise WrongCluster(message, hint=self.wrong_cluster_hint)

        # What the answer does not name stays as it is known.
        standing = Standing.LEFT if has_left else known.standing
        wanted = Members(
            cluster_id, tuple(coordinators or known.coordinators), meta_roots or known.meta_roots, standing
        )
        if wanted == known:
            return
        try:
            write_members(self.path, wanted)
            # The id is new, and this folder is still inside its site.
            if not known.cluster_id and (self.path.parent / SITE_FILE).exists():
                self._tell_site(cluster_id)
        except OSError as error:
            logger.debug("%s cannot record its cluster: %s", self.path, error)

    def _tell_site(self, cluster_id: str) -> None:
        """Give the id to the other folders of the site, so that no later copy of one founds or accepts a cluster."""
        for file in self.path.parent.glob(f"*/{MEMBERS_FILE}"):
            if not (known := read_members(file.parent)).cluster_id:
                write_members(file.parent, replace(known, cluster_id=cluster_id))

    @property
    def wrong_cluster_hint(self) -> str:
        from nokv.api.hints import Hint, Needs  # A client that meets no failure does not load it.

        condition = "if the other cluster is meant to take the place of this folder's"
        return Hint("cluster reset --db {}", self.path, needs=Needs.NOTHING, condition=condition)

    @property
    def silence_hint(self) -> str:
        return f"{self.path} knows no other address. If the machines have been replaced, copy it from the site again"
