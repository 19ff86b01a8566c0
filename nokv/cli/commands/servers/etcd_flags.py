"""Reads etcd's settings from its flags, its ETCD_* variables or its YAML file, and decides what happens to each.

A setting is implemented, ignored with one log line, or refused. It is ignored only if that makes the member no less
safe and no less secure than the operator asked for. `etcd_settings.py` turns the implemented ones into a configuration.
"""

import re
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from nokv.api.durations import SECOND_NS, duration_ns
from nokv.errors import NotSupported, UsageError

FILE_BYTES_MAX = 1 << 20


def _names(text: str) -> frozenset[str]:
    return frozenset(text.split())


IMPLEMENTED = _names("""
    name data-dir config-file listen-client-urls listen-client-http-urls advertise-client-urls listen-peer-urls
    initial-advertise-peer-urls initial-cluster initial-cluster-state initial-cluster-token listen-metrics-urls
    heartbeat-interval election-timeout quota-backend-bytes max-request-bytes max-txn-ops max-concurrent-streams
    auto-compaction-mode auto-compaction-retention watch-progress-notify-interval initial-corrupt-check feature-gates
    cert-file key-file trusted-ca-file client-cert-auth peer-cert-file peer-key-file peer-trusted-ca-file
    peer-client-cert-auth cipher-suites tls-min-version tls-max-version auth-token-ttl bcrypt-cost enable-grpc-gateway
    log-level debug auth-token force-new-cluster
""")
IGNORED = _names("""
    wal-dir snapshot-count snapshot-catchup-entries max-snapshots max-wals initial-election-tick-advance pre-vote
    backend-batch-interval backend-batch-limit backend-bbolt-freelist-type grpc-keepalive-min-time
    grpc-keepalive-interval grpc-keepalive-timeout socket-reuse-port socket-reuse-address raft-read-timeout
    raft-write-timeout discovery-fallback discovery-proxy discovery-srv-name enable-v2 enable-v2v3 v2-deprecation
    enable-pprof metrics logger log-outputs log-output log-format log-package-levels enable-log-rotation
    log-rotation-config-json proxy-failure-wait proxy-refresh-interval proxy-dial-timeout proxy-write-timeout
    proxy-read-timeout self-signed-cert-validity cors max-learners compaction-batch-limit compaction-sleep-interval
    warning-apply-duration warning-unary-request-duration enable-lease-checkpoint enable-lease-checkpoint-persist
    bootstrap-defrag-threshold-megabytes memory-mlock txn-mode-write-with-shared-buffer downgrade-check-time
    stop-grpc-service-on-defrag compact-hash-check-time wait-cluster-ready-timeout peer-skip-client-san-verification
    enable-distributed-tracing distributed-tracing-address distributed-tracing-service-name
    distributed-tracing-instance-id distributed-tracing-sampling-rate set-member-localaddr
    strict-reconfig-check
""")
OWN = _names("""
    workdir addr node-id peer join tls-dir ca-file insecure-listen metrics-addr max-connections keep-revisions
    tick-interval table-format
""")
"""The options that etcd lacks. Each is also a variable NOKV_ETCD_*, and a key of the YAML file."""
_CERTIFICATES = "make certificates with nokv cert, or with any other authority"
_OWN_CA = "trust an authority that issues only the certificates that may connect"
_HASHES = "use --initial-corrupt-check, and etcdctl endpoint hashkv --cluster"
REFUSED: Mapping[str, tuple[str, str]] = {
    "unsafe-no-fsync": ("false", "remove it: every write is synced"),
    "auto-tls": ("false", _CERTIFICATES),
    "peer-auto-tls": ("false", _CERTIFICATES),
    "host-whitelist": ("*", "use TLS; requests of web pages are always refused"),
    "proxy": ("off", "give the clients the members' addresses"),
    "corrupt-check-time": ("0s", _HASHES),
    "compact-hash-check-enabled": ("false", _HASHES),
    **dict.fromkeys(
        ("discovery", "discovery-srv", "discovery-token", "discovery-endpoints"), ("", "use --initial-cluster")
    ),
    **dict.fromkeys(("client-crl-file", "peer-crl-file", "client-cert-allowed-hostname"), ("", _OWN_CA)),
    **dict.fromkeys(("peer-cert-allowed-cn", "peer-cert-allowed-hostname"), ("", _OWN_CA)),
    **dict.fromkeys(
        ("client-cert-file", "client-key-file", "peer-client-cert-file", "peer-client-key-file"),
        ("", "use one certificate for both directions"),
    ),
}
"""The only value that each of these settings may have, and what to do instead."""

# A switch takes no value from the next word, as in Go: it is --debug or --debug=false.
_SWITCHES = _names("""
    client-cert-auth peer-client-cert-auth initial-corrupt-check enable-grpc-gateway debug pre-vote enable-v2
    initial-election-tick-advance socket-reuse-port socket-reuse-address enable-pprof enable-log-rotation memory-mlock
    enable-lease-checkpoint enable-lease-checkpoint-persist txn-mode-write-with-shared-buffer set-member-localaddr
    stop-grpc-service-on-defrag peer-skip-client-san-verification enable-distributed-tracing force-new-cluster
    unsafe-no-fsync strict-reconfig-check auto-tls peer-auto-tls compact-hash-check-enabled
""")
_KNOWN = IMPLEMENTED | IGNORED | REFUSED.keys()


@dataclass(slots=True)
class Settings:
    """The parsed etcd settings. `values` has the text of each by its flag's name. `notes` are lines for the log."""

    values: dict[str, str] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)

    def text(self, name: str, default: str = "") -> str:
        return self.values.get(name) or default

    def items(self, name: str, default: str = "") -> list[str]:
        return [item.strip() for item in self.text(name, default).split(",") if item.strip()]

    def switch(self, name: str, *, default: bool = False) -> bool:
        text = self.text(name, str(default)).lower()
        if text not in ("1", "t", "true", "yes", "on", "0", "f", "false", "no", "off"):
            raise self.invalid(name, "true or false")
        return text in ("1", "t", "true", "yes", "on")

    def number(self, name: str, default: int) -> int:
        """Return a whole number. As in etcd, 0 stands for the default."""
        if not re.fullmatch(r"[0-9]{1,18}", text := self.text(name, "0")):
            raise self.invalid(name, "a whole number")
        return int(text) or default

    def seconds(self, name: str, default: float, *, unit_s: float = 1.0) -> float:
        """Return a duration such as 1h30m. A bare number counts in `unit_s`, and 0 stands for the default."""
        length_ns = duration_ns(self.text(name, "0"), bare_unit_ns=round(unit_s * SECOND_NS))
        if length_ns is None:
            raise self.invalid(name, "a duration such as 5s or 1h30m")
        return length_ns / SECOND_NS or default

    def invalid(self, name: str, expected: str) -> UsageError:
        return UsageError(f"--{name} must be {expected}, not {self.text(name)[:200]!r}")


def _canonical(name: str) -> str:
    """Return one name for both spellings of a flag that began as an experimental one."""
    return name.removeprefix("experimental-")


def split_flags(words: list[str], own: Mapping[str, bool]) -> tuple[dict[str, str], list[str]]:
    """Take etcd's flags out of a command line, in any spelling that Go accepts. Return them and the other words.

    `own` has the options that the caller parses, and says whether each takes a value. A subcommand ends the search."""
    flags: dict[str, str] = {}
    others: list[str] = []
    unread = deque(words)
    while unread and unread[0].startswith("-"):
        word = unread.popleft()
        written, equals, value = word.removeprefix("-").removeprefix("-").partition("=")
        name = _canonical(written)
        if name not in _KNOWN:
            others.append(word)
            if own.get(word) and unread:
                others.append(unread.popleft())
        elif equals or name in _SWITCHES:
            flags[name] = value if equals else "true"
        elif unread:
            flags[name] = unread.popleft()
        else:
            raise UsageError(f"--{written} needs a value")
    return flags, [*others, *unread]


def gather(flags: Mapping[str, str], environment: Mapping[str, str]) -> Settings:
    """Combine the sources. A flag overrides its variable, and, as in etcd, a file replaces both."""
    settings = Settings()
    for variable, value in sorted(environment.items()):
        if variable.startswith("ETCD_") and value:
            name = _canonical(variable.removeprefix("ETCD_").lower().replace("_", "-"))
            if name in _KNOWN:
                settings.values[name] = value
            else:
                settings.notes.append(f"the variable {variable} is not a setting of etcd, and is ignored")
    settings.values.update(flags)
    if path := settings.values.pop("config-file", ""):
        if settings.values:
            settings.notes.append(f"{path} replaces these flags and variables: {', '.join(sorted(settings.values))}")
        settings.values = _read_file(path, settings.notes)
    _apply_feature_gates(settings)
    _check_unimplemented(settings)
    return settings


def _check_unimplemented(settings: Settings) -> None:
    """Add a note for each ignored setting, and raise NotSupported for a refused one."""
    for name, value in sorted(settings.values.items()):
        if name == "strict-reconfig-check":  # etcd's sample file turns it off
            if not settings.switch(name, default=True):
                settings.notes.append(f"--{name}=false is ignored: a change that would lose the majority is refused")
        elif name in IGNORED and value:
            settings.notes.append(f"--{name} has no meaning for nokv etcd, and is ignored")
        elif name in REFUSED and value:
            allowed, hint = REFUSED[name]
            given = str(settings.switch(name)).lower() if name in _SWITCHES else value
            is_allowed = settings.seconds(name, 0.0) == 0 if allowed == "0s" else given == allowed
            if not is_allowed:
                raise NotSupported(f"nokv etcd does not support --{name}={value[:200]}", hint=hint)


def _apply_feature_gates(settings: Settings) -> None:
    """Since etcd 3.6, several switches are feature gates."""
    switches = {"InitialCorruptCheck": "initial-corrupt-check", "CompactHashCheck": "compact-hash-check-enabled"}
    for item in settings.items("feature-gates"):
        gate, equals, value = item.partition("=")
        if not equals:
            raise settings.invalid("feature-gates", "a list of NAME=true or NAME=false")
        if gate in switches:
            settings.values[switches[gate]] = value
        else:
            settings.notes.append(f"the feature gate {gate} has no meaning for nokv etcd, and is ignored")


def _read_file(path: str, notes: list[str]) -> dict[str, str]:
    """Return the settings of etcd's YAML file as text, under the names of the corresponding flags."""
    import yaml

    with open(path, "rb") as file:
        data = file.read(FILE_BYTES_MAX + 1)
    if len(data) > FILE_BYTES_MAX:
        raise UsageError(f"{path} is too large for a configuration file")
    try:
        document: Any = yaml.load(data, yaml.BaseLoader) or {}  # noqa: S506 - this loader makes only text
    except (yaml.YAMLError, RecursionError) as error:
        raise UsageError(f"{path} is not valid YAML: {error}") from None
    if not isinstance(document, dict):
        raise UsageError(f"{path} must hold lines of the form NAME: VALUE")

    # The TLS settings are in two sections. Move them to the top level.
    for section, prefix in (("client-transport-security", ""), ("peer-transport-security", "peer-")):
        inner = document.pop(section, None) or {}
        if not isinstance(inner, dict):
            raise UsageError(f"{section} in {path} must hold lines of the form NAME: VALUE")
        for key, value in inner.items():
            name = f"{prefix or 'client-'}cert-{key}" if key.startswith("allowed-") else prefix + key
            if name not in _KNOWN and value:  # it may be a restriction, so it cannot be ignored
                raise UsageError(f"{section} in {path} has the unknown setting {key!r}")
            document[name] = value

    values = {}
    for key, value in document.items():
        name = _canonical(key)
        items = value if isinstance(value, list) else [value]
        if name not in _KNOWN and name not in OWN:
            notes.append(f"{key!r} in {path} is not a setting of etcd, and is ignored")
        elif not all(isinstance(item, str) for item in items):
            raise UsageError(f"{key} in {path} must be a value or a list of values")
        elif value not in ("null", "~"):
            values[name] = ",".join(items)
    if values.get("watch-progress-notify-interval", "").isdigit():  # etcd's file counts durations in nanoseconds
        values["watch-progress-notify-interval"] += "ns"
    return values
