"""The certificates of a local cluster, and the rule by which it uses them without being asked to.

Every user of a machine can reach a port on loopback. A cluster that grows from a database which not every user can
read is therefore *private*: it uses mutual TLS, with an authority in its own folder that only the owner can read.
"""

import datetime
import os
from collections.abc import Iterable, Mapping
from pathlib import Path

from nokv.engine.directory.privacy import is_private
from nokv.env.paths import exists
from nokv.rpc.certificates import CA_DAYS, DAYS_MAX, IDENTITY_DAYS, init_ca, issue, require_cryptography
from nokv.rpc.roles import Role
from nokv.rpc.tls import CA_FILE, CERTIFICATE_FILE

PRIVATE_SINCE = datetime.datetime(2000, 1, 1, tzinfo=datetime.UTC)
"""A private cluster's certificates are valid for a century from this time, so neither age nor a wrong clock stops it.

An expiry would protect nothing, because they are stored beside the data and have the same readers.
"""


def needs_authority(workdirs: Iterable[str]) -> bool:
    """Return True if one of these directories holds a private database. Raise UsageError if TLS cannot be set up."""
    if not any(os.path.exists(os.path.join(workdir, "CURRENT")) and is_private(workdir) for workdir in workdirs):
        return False
    require_cryptography()
    return True


def issue_missing(ca: Path, identities: Mapping[str, tuple[list[str], Role]], *, private: bool) -> None:
    """Create the authority and the certificates that are missing. `identities` has the hosts and role of each name."""
    now = PRIVATE_SINCE if private else datetime.datetime.now(datetime.UTC)
    if not exists(ca / CA_FILE):
        init_ca(ca, days=DAYS_MAX if private else CA_DAYS, resume=private, now=now)
    for name, (hosts, role) in identities.items():
        if not (ca / name / CERTIFICATE_FILE).exists():
            names = [*hosts, "localhost"] if private and "127.0.0.1" in hosts else hosts
            issue(ca, name, names, days=DAYS_MAX if private else IDENTITY_DAYS, role=role, now=now)
