"""Valid and invalid certificates for the TLS tests, created once per session."""

import datetime
from pathlib import Path

import pytest

from nokv.rpc.certificates import init_ca, issue
from tests.support.steady_clock import steady_clock, steady_clock_for_coroutines  # noqa: F401

NOW = datetime.datetime.now(datetime.UTC)
LONG_AGO = NOW - datetime.timedelta(days=400)
HOSTS = ["127.0.0.1", "localhost"]


@pytest.fixture(scope="session")
def identities(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a directory of certificates.

    `ca/node` and `ca/client` are valid, `ca/old` has expired, `ca/elsewhere` is for another host, and `other/client` is
    signed by another CA.
    """
    root = tmp_path_factory.mktemp("tls")
    init_ca(root / "ca", now=LONG_AGO)
    init_ca(root / "other", name="another CA", now=NOW)
    issue(root / "ca", "node", HOSTS, now=NOW)
    issue(root / "ca", "client", role="node", now=NOW)
    issue(root / "ca", "old", HOSTS, days=30, now=LONG_AGO)
    issue(root / "ca", "elsewhere", ["db.example"], now=NOW)
    issue(root / "other", "client", HOSTS, now=NOW)
    return root
