"""The options that all servers share, and the checks and preparations before a server starts."""

import logging
from collections.abc import Mapping
from dataclasses import dataclass, field

from nokv.errors import UsageError
from nokv.rpc.limits import CONNECTIONS_MAX, STREAMS_MAX, Limits
from nokv.rpc.tls import Tls, load_tls, split_address
from nokv.server.addresses import check_listen, loopback_warning
from nokv.server.descriptors import room_for_connections


@dataclass(slots=True, frozen=True)
class DaemonOptions:
    """The checked options that `run_daemon` needs. `settle` makes them from those of the command line."""

    metrics_addr: str | None
    tls: Tls | None
    limits: Limits
    workdir: str | None = None
    """The data directory. `run_daemon` makes a new one private, and reports the free space of its disk."""
    other_tls: Mapping[str, Tls] = field(default_factory=dict)
    """The process's further certificates, by their label in the metrics. They are checked and reloaded like `tls`."""

    @property
    def identities(self) -> list[Tls]:
        """All certificates of this process."""
        return [tls for tls in (self.tls, *self.other_tls.values()) if tls is not None]

    @classmethod
    def settle(
        cls,
        addr: str | None,
        *,
        metrics_addr: str | None,
        insecure_listen: bool,
        log_level: str,
        tls_dir: str | None = None,
        tls: Tls | None = None,
        other_tls: Mapping[str, Tls | None] | None = None,
        workdir: str | None = None,
        max_connections: int = CONNECTIONS_MAX,
        max_streams: int = STREAMS_MAX,
    ) -> DaemonOptions:
        """Set up logging, check the addresses and certificates, and raise the limit on open files.

        `addr` is None if the caller has checked the address itself. Raises UsageError.
        """
        from nokv.server.logs import configure_logging

        tls = tls or load_tls(tls_dir)
        if addr is not None:
            check_listen(addr, insecure_listen or tls is not None)
        if metrics_addr is not None:
            check_listen(metrics_addr, insecure_listen, "--metrics-addr")

        configure_logging(log_level)
        for address in filter(None, (addr, metrics_addr)):
            host, _ = split_address(address)
            if warning := loopback_warning(host):
                logging.getLogger("nokv.server").warning("%s", warning)

        others = {label: other for label, other in (other_tls or {}).items() if other is not None and other is not tls}
        return cls(metrics_addr, tls, Limits(room_for_connections(max_connections), max_streams), workdir, others)


def tls_of(
    tls_dir: str | None,
    cert_file: str | None,
    key_file: str | None,
    ca_file: str | None,
    *,
    client_certificates: bool = True,
) -> Tls | None:
    """Load the identity from --tls-dir, or from --cert-file, --key-file and --ca-file. Return None if none is given."""
    if not (cert_file or key_file or ca_file):
        return load_tls(tls_dir)
    if tls_dir:
        raise UsageError("--tls-dir excludes --cert-file, --key-file and --ca-file", hint="give one or the other")
    if not (cert_file and key_file):
        raise UsageError("TLS needs both --cert-file and --key-file")
    return Tls.from_files(cert_file, key_file, ca_file, client_certificates=client_certificates)
