"""Turns etcd's settings (`etcd_flags.py`) into the configuration of a member."""

import re
import ssl
from pathlib import Path
from urllib.parse import urlsplit

from nokv.cli.commands.servers.etcd_flags import Settings
from nokv.errors import NotSupported, UsageError
from nokv.gateways.etcd.config import EtcdConfig, Listener, Urls
from nokv.gateways.etcd.web_tokens import WebTokens
from nokv.rpc.tls import Tls, split_address
from nokv.server.addresses import is_loopback

ADDRESS_SETTINGS = (
    "listen-client-urls",
    "listen-client-http-urls",
    "advertise-client-urls",
    "listen-peer-urls",
    "initial-advertise-peer-urls",
    "initial-cluster",
    "initial-cluster-state",
)
CLIENT_URL = "http://localhost:2379"
PEER_URL = "http://localhost:2380"
_VERSIONS = {"TLS1.2": ssl.TLSVersion.TLSv1_2, "TLS1.3": ssl.TLSVersion.TLSv1_3}
_NO_QUOTA = 1 << 62
REVISION_COMPACTION_S = 300.0
"""With --auto-compaction-mode revision, etcd compacts at this interval."""
_LEVELS = {"warn": "warning", "panic": "error", "fatal": "error"}


def log_level_of(settings: Settings) -> str:
    level = "debug" if settings.switch("debug") else settings.text("log-level", "info")
    if _LEVELS.get(level, level) not in ("debug", "info", "warning", "error"):
        raise settings.invalid("log-level", "debug, info, warning or error")
    return _LEVELS.get(level, level)


def configure(config: EtcdConfig, settings: Settings) -> None:
    """Copy the settings that have nothing to do with addresses into `config`."""
    config.name = settings.text("name", config.name)
    config.token = settings.text("initial-cluster-token", "etcd-cluster")
    # As in etcd, a negative quota turns the limit off.
    unlimited = re.fullmatch("-[1-9][0-9]*", settings.text("quota-backend-bytes"))
    config.quota_bytes = _NO_QUOTA if unlimited else settings.number("quota-backend-bytes", config.quota_bytes)
    config.request_bytes_max = settings.number("max-request-bytes", config.request_bytes_max)
    config.txn_operations_max = settings.number("max-txn-ops", config.txn_operations_max)
    config.progress_interval_s = max(0.1, settings.seconds("watch-progress-notify-interval", 600.0))
    config.token_idle_s = settings.seconds("auth-token-ttl", config.token_idle_s)
    config.web_tokens = _web_tokens(settings)
    config.forces_new_cluster = settings.switch("force-new-cluster")
    config.bcrypt_cost = settings.number("bcrypt-cost", config.bcrypt_cost)
    if not 4 <= config.bcrypt_cost <= 31:
        raise settings.invalid("bcrypt-cost", "between 4 and 31")
    config.checks_hashes = settings.switch("initial-corrupt-check")
    config.serves_json = settings.switch("enable-grpc-gateway", default=True)

    mode = settings.text("auto-compaction-mode", "periodic")
    if mode == "periodic":
        config.keep_s = settings.seconds("auto-compaction-retention", 0.0, unit_s=3600.0)
    elif mode == "revision":
        config.keep_revisions = settings.number("auto-compaction-retention", config.keep_revisions)
        config.keep_revisions_interval_s = REVISION_COMPACTION_S
    else:
        raise settings.invalid("auto-compaction-mode", "periodic or revision")

    # etcd gives these two in milliseconds, and Raft counts ticks. The defaults and the limits are those of etcd.
    if settings.text("heartbeat-interval") or settings.text("election-timeout"):
        heartbeat_ms = settings.number("heartbeat-interval", 100)
        election_ms = settings.number("election-timeout", 1000)
        if not 5 * heartbeat_ms <= election_ms <= 50_000:
            raise UsageError("--election-timeout must be at least 5 times --heartbeat-interval, and at most 50000")
        config.tick_interval_s = heartbeat_ms / config.heartbeat_ticks / 1000
        config.election_ticks = election_ms * config.heartbeat_ticks // heartbeat_ms


def _web_tokens(settings: Settings) -> WebTokens | None:
    """Parse --auth-token. Return None for simple tokens, which are the default."""
    kind, *items = settings.items("auth-token", "simple") or ["simple"]
    if kind == "simple":
        return None
    given = {name: value for name, _, value in (item.partition("=") for item in items)}
    if kind != "jwt" or not given.keys() <= {"sign-method", "priv-key", "pub-key", "ttl"}:
        raise settings.invalid("auth-token", "simple, or jwt,sign-method=NAME,priv-key=FILE[,pub-key=FILE][,ttl=5m]")
    private_key, public_key = (
        Path(given[name]).read_bytes() if given.get(name) else b"" for name in ("priv-key", "pub-key")
    )
    ttl_s = Settings({"auth-token ttl": given.get("ttl", "")}).seconds("auth-token ttl", 300.0)
    return WebTokens(given.get("sign-method", ""), private_key, public_key, ttl_s)


class _RestrictedTls(Tls):
    """Serves only the given TLS versions and, below TLS 1.3, cipher suites."""

    versions = ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3  # the lowest and the highest
    ciphers = ""
    _restricted: ssl.SSLContext | None = None

    def server_context(self) -> ssl.SSLContext:
        context = super().server_context()
        if context is not self._restricted:  # the files were read again
            context.minimum_version, context.maximum_version = self.versions
            if self.ciphers:
                context.set_ciphers(self.ciphers)
            self._restricted = context
        return context


def _openssl_name(suite: str) -> str:
    """Translate a name such as TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256."""
    exchange, _, cipher = suite.removeprefix("TLS_").partition("_WITH_")
    cipher = cipher.replace("AES_", "AES").replace("_CBC", "").replace("POLY1305_SHA256", "POLY1305")
    return (cipher if exchange == "RSA" else f"{exchange}_{cipher}").replace("_", "-")


def tls_of(settings: Settings, prefix: str) -> Tls | None:
    """Load the certificates for clients (an empty prefix) or for members ("peer-"). Return None if there are none."""
    certificate, key, ca = (settings.text(prefix + name) for name in ("cert-file", "key-file", "trusted-ca-file"))
    checks = settings.switch(f"{prefix}client-cert-auth")
    if not (certificate or key or ca or checks):
        return None
    if not (certificate and key):
        raise UsageError(f"TLS needs both --{prefix}cert-file and --{prefix}key-file")
    if checks and not ca:
        raise UsageError(f"--{prefix}client-cert-auth needs --{prefix}trusted-ca-file")
    # As in etcd, naming an authority is enough to demand a certificate of it.
    tls = _RestrictedTls.from_files(certificate, key, ca or None, client_certificates=bool(ca))
    assert isinstance(tls, _RestrictedTls)
    lowest, highest = settings.text("tls-min-version", "TLS1.2"), settings.text("tls-max-version", "TLS1.3")
    if lowest not in _VERSIONS or highest not in _VERSIONS or lowest > highest:
        raise UsageError("--tls-min-version and --tls-max-version must be TLS1.2 or TLS1.3, in this order")
    tls.versions = _VERSIONS[lowest], _VERSIONS[highest]
    if not all(suite.startswith("TLS_") for suite in settings.items("cipher-suites")):
        raise settings.invalid("cipher-suites", "a list of names such as TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256")
    tls.ciphers = ":".join(_openssl_name(suite) for suite in settings.items("cipher-suites") if "_WITH_" in suite)
    if settings.items("cipher-suites") and not tls.ciphers:  # the list names only suites of TLS 1.3
        tls.versions = ssl.TLSVersion.TLSv1_3, _VERSIONS[highest]
    try:
        tls.server_context()
    except ssl.SSLError:
        raise settings.invalid("cipher-suites", "a list with a suite that OpenSSL offers") from None
    return tls


def _split(name: str, url: str) -> tuple[str, bool]:
    """Return the address of a URL, and whether it asks for TLS."""
    try:
        parts = urlsplit(url)
    except ValueError as error:
        raise UsageError(f"--{name}: {url!r} is not a URL: {error}") from None
    if parts.scheme in ("unix", "unixs"):
        raise NotSupported(f"--{name}: nokv etcd does not use Unix sockets", hint="use http://127.0.0.1:PORT")
    if parts.scheme not in ("http", "https") or parts.path not in ("", "/"):
        raise UsageError(f"--{name}: {url!r} is not http://HOST:PORT or https://HOST:PORT")
    address = f"0.0.0.0{parts.netloc}" if parts.netloc.startswith(":") else parts.netloc
    split_address(address, f"--{name}")
    return address, parts.scheme == "https"


def listeners_of(settings: Settings, name: str, default: str, tls: Tls | None) -> list[Listener]:
    """Return a listener for each URL of the setting `name`. Those with https:// use `tls`."""
    listeners = []
    for url in dict.fromkeys(settings.items(name, default)):
        address, secure = _split(name, url)
        if secure and tls is None:
            prefix = "peer-" if "peer" in name else ""
            raise UsageError(f"--{name} has {url}, which needs --{prefix}cert-file and --{prefix}key-file")
        if not secure and name != "listen-metrics-urls" and (tls is not None or not is_loopback(address)):
            settings.notes.append(f"{url} is served in plain text: any client that reaches it can read and write")
        listeners.append(Listener(address, tls if secure else None))
    return listeners


def urls_of(
    settings: Settings, client_tls: Tls | None, peer_tls: Tls | None, restored: list[tuple[str, str]]
) -> tuple[Urls, Tls | None]:
    """Return where the member listens and is reached, and its certificates if its own peer URL is https://.

    As in etcd, the (name, URL) pairs of a `restored` directory replace --initial-cluster."""
    restored_names = {name for name, _url in restored}  # A member may have several URLs.
    # A member that is alone ignores --initial-cluster.
    alone = settings.switch("force-new-cluster") or len(restored_names) == 1
    if restored and not alone:
        settings.values["initial-cluster"] = ",".join(f"{name}={url}" for name, url in restored)

    # 1. The listeners, and the URLs that clients are told.
    clients = listeners_of(settings, "listen-client-urls", CLIENT_URL, client_tls)
    clients += listeners_of(settings, "listen-client-http-urls", "", client_tls)
    peers = listeners_of(settings, "listen-peer-urls", PEER_URL, peer_tls)
    advertised = settings.items("advertise-client-urls", settings.text("listen-client-urls", CLIENT_URL))
    if not (clients and peers and advertised):
        raise UsageError("a list of URLs is empty")
    for url in advertised:
        _split("advertise-client-urls", url)
    name = settings.text("name", "default")
    state = settings.text("initial-cluster-state", "new")
    if state not in ("new", "existing"):
        raise settings.invalid("initial-cluster-state", "new or existing")

    # 2. This member's peer URLs. If they are not given, they come from its entry in the cluster, with the scheme of
    #    its listener.
    own_urls = given = settings.items("initial-advertise-peer-urls")
    entries = settings.items("initial-cluster")
    if not given:
        listed = [entry.partition("=")[2] for entry in entries if entry.startswith(f"{name}=")]
        if not listed and alone:
            listed = [url for _, url in restored]
        own_urls = [url.replace("http:", "https:") if peers[0].tls else url for url in listed or [PEER_URL]]
    setting = "initial-advertise-peer-urls" if given else "initial-cluster"
    own_uses_tls = dict(_split(setting, url) for url in own_urls)  # by address

    # 3. The addresses of all members.
    if alone or not entries:
        entries = [f"{name}={url}" for url in own_urls]
    members: dict[str, list[str]] = {}
    schemes = {}
    for entry in entries:
        member, _, url = entry.partition("=")
        address, secure = _split("initial-cluster", url)
        members.setdefault(member, []).append(address)
        schemes[address] = "https" if secure else "http"
    if peer_tls is None and (any(own_uses_tls.values()) or "https" in schemes.values()):
        raise UsageError("a peer URL with https:// needs --peer-cert-file and --peer-key-file")
    if any(len(addresses) > 1 for addresses in members.values()):
        settings.notes.append("members reach each other only at the first peer URL of each")

    # 4. Choose one address for each. For this member, prefer one that the cluster's list has too.
    address = next((known for known in members.get(name, ()) if known in own_uses_tls), next(iter(own_uses_tls)))
    initial = {member: addresses[0] for member, addresses in members.items()}
    if name in initial:
        initial[name] = address
    urls = Urls(
        clients=clients,
        peers=peers,
        client_urls=advertised,
        peer_address=address,
        initial=initial,
        existing=state == "existing" and not (alone or restored),
        keeps_address=not given,
        peer_tls=peer_tls,
        schemes=schemes,
    )
    return urls, peer_tls if own_uses_tls[address] else None
