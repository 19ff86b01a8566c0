"""Loads a process's certificate files, and diagnoses connections that fail because of TLS.

    DIR/ca.crt    PEM, the trusted authority: a root, or an intermediate without its root
    DIR/tls.crt   PEM, this process's certificate, followed by any intermediates
    DIR/tls.key   PEM, its private key, readable only by the owner and the group (0600, 0640 or 0440)

`Tls.from_files` takes the same files under any names. The files are reloaded when they change, so a renewal needs no
restart. While they are inconsistent, the last valid set stays in use and a warning is logged. The module is thread-safe
and does not use gRPC.
"""

import binascii
import calendar
import codecs
import logging
import math
import os
import re
import socket
import ssl
import stat
import threading
import time
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import NamedTuple

from nokv.env.paths import exists, expand_home
from nokv.errors import NotSupported, NotTrusted, UsageError
from nokv.rpc.keyring import find_certificate

CA_FILE = "ca.crt"
CERTIFICATE_FILE = "tls.crt"
KEY_FILE = "tls.key"
PEM_BYTES_MAX = 1 << 20
PROBE_TIMEOUT_S = 1.0
RENEW_DAYS = 30
"""A certificate with fewer days left produces a warning."""
URGENT_DAYS = 7
"""A certificate with fewer days left is reported as a problem of the cluster."""
READ_ATTEMPTS = 3
"""How often the files are read before giving up, if one of them is replaced during the read."""
HOUR_S, DAY_S = 3600, 86400
_NOT_BEFORE, _NOT_AFTER = 0, 1  # their positions in the validity of a certificate
_UTC_TIME, _VERSION_TAG = 0x17, 0xA0  # tags of DER
_LONG_LENGTH = 0x80  # in DER, a length with this bit gives the number of bytes that hold the real length
_NO_DIAGNOSIS = ("", "")  # the reason and the hint if TLS is not known to be at fault

logger = logging.getLogger("nokv.tls")


def split_address(address: str, what: str = "address", *, port_min: int = 0) -> tuple[str, int]:
    """Parse host:port or [::1]:port. Port 0 lets a server choose. Raises UsageError, which names `what`."""
    if address.startswith(("etcd://", "etcds://", "tikv://")):
        raise NotSupported(
            f"this needs a NoKV cluster, and the {what} is {address.partition(':')[0]}://",
            hint="only the commands that read and write data work on other engines",
        )
    host, _, port = address.rpartition(":")
    if not host or not (port.isascii() and port.isdigit()) or not port_min <= int(port) <= 65535:
        raise UsageError(f"{what} {address!r} is not host:port", hint="for example 127.0.0.1:20160")
    return host.strip("[]"), int(port)


@dataclass(slots=True, frozen=True)
class TlsFiles:
    """The paths of an identity's files. If `ca` is None, the system's authorities are trusted."""

    certificate: Path
    key: Path
    ca: Path | None
    client_certificates: bool = True
    """Whether a server asks each client for a certificate, and refuses one that has none."""
    password: str | None = field(default=None, repr=False)
    """The password of an encrypted key."""

    def paths(self) -> list[Path]:
        return [path for path in (self.ca, self.certificate, self.key) if path is not None]


@dataclass(slots=True, frozen=True)
class TlsMaterial:
    """A consistent set of PEM data. `file_states` changes when the files do. Times are in Unix seconds."""

    ca: bytes
    certificate: bytes
    key: bytes
    file_states: tuple[tuple[int, int, int], ...]
    client: ssl.SSLContext
    server: ssl.SSLContext
    expires_at_s: int
    """The earliest expiry in this process's own certificate chain."""
    ca_expires_at_s: int
    """The latest expiry among the trusted authorities, or 0 if the system's are used."""
    starts_at_s: int = 0
    """The time from which this process's own certificate chain is valid."""


class Tls:
    """A TLS identity from a directory or from separate files. Raises UsageError, naming the file, if it is unusable."""

    def __init__(self, source: str | os.PathLike[str] | TlsFiles) -> None:
        self.directory: Path | None = None
        if not isinstance(source, TlsFiles):
            directory = self.directory = _path(source)
            source = TlsFiles(directory / CERTIFICATE_FILE, directory / KEY_FILE, directory / CA_FILE)
        # The files are read again when they change, by which time the program may be in another directory.
        ca = source.ca and source.ca.absolute()
        self.files = replace(source, certificate=source.certificate.absolute(), key=source.key.absolute(), ca=ca)
        self.reload_error = ""
        """The reason why the files could not be loaded at the last check, or "" if they are in use."""
        self._lock = threading.Lock()
        self._material = self._read()

    @classmethod
    def from_files(
        cls,
        cert_file: str | os.PathLike[str],
        key_file: str | os.PathLike[str],
        ca_file: str | os.PathLike[str] | None = None,
        *,
        client_certificates: bool = True,
    ) -> Tls:
        """Use files that are issued and mounted externally. A world-readable key only causes a warning."""
        if client_certificates and ca_file is None:  # Otherwise any public authority could issue a client certificate.
            raise UsageError("client certificates need an authority to check them against", hint="add --ca-file FILE")
        ca = None if ca_file is None else _path(ca_file)
        return cls(TlsFiles(_path(cert_file), _path(key_file), ca, client_certificates))

    def __repr__(self) -> str:
        return f"Tls({str(self.directory or self.files.certificate)!r})"

    def forked(self) -> None:
        """Replace the lock in the child of a fork, where the thread that held it does not exist."""
        self._lock = threading.Lock()

    def material(self, *, reread: bool = False) -> TlsMaterial:
        """Return the current contents of the files, or the last valid contents while they are inconsistent."""
        with self._lock:
            problem = ""
            before = self._material
            try:
                if reread or self._file_states() != before.file_states:
                    self._material = self._read()
            except (UsageError, OSError) as error:
                problem = str(error)
            if problem and problem != self.reload_error:
                logger.warning("the certificate was not reloaded, and the previous one stays in use: %s", problem)
            elif self._material.certificate != before.certificate:
                logger.info("the certificate was reloaded from %s", self.files.certificate)
            self.reload_error = problem
            return self._material

    def expiry_warning(self, now_s: float, days: int = RENEW_DAYS) -> str:
        """Return a warning if the certificate in use is not valid yet, or if it or its authority expires within `days`.

        Otherwise return "".
        """
        material = self.material()
        if now_s < material.starts_at_s:
            start = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(material.starts_at_s))
            return f"the certificate {self.files.certificate} is not yet valid: it begins at {start}; check the clocks"
        for path, end_s in ((self.files.certificate, material.expires_at_s), (self.files.ca, material.ca_expires_at_s)):
            if end_s and end_s - now_s < days * DAY_S:
                return f"the certificate {path} {expiry_text(end_s - now_s)}"
        return ""

    def problems(self, now_s: float) -> list[str]:
        """Return the urgent problems: an expiry within a week, and files that could not be reloaded."""
        expiry = self.expiry_warning(now_s, URGENT_DAYS)
        reload = self.reload_error and f"the certificate was not reloaded: {self.reload_error}"
        return [text for text in (expiry, reload) if text]

    def client_context(self) -> ssl.SSLContext:
        """Return the context for a new outgoing connection. The server's certificate must match its host name."""
        return self.material().client

    def server_context(self) -> ssl.SSLContext:
        """Return the context for a new incoming connection."""
        return self.material().server

    def _file_states(self) -> tuple[tuple[int, int, int], ...]:
        """Return the inode, the modification time and the size of each file."""
        statuses = [path.stat() for path in self.files.paths()]
        return tuple((status.st_ino, status.st_mtime_ns, status.st_size) for status in statuses)

    def _read(self) -> TlsMaterial:
        """Read and check all files. Raise UsageError if one is unusable, or if they do not fit together."""
        files = self.files
        # 1. Check that the files exist, and that the key is private.
        for path in files.paths():
            if not (exists(path) and path.is_file()):
                raise self._missing(path)
            if path.stat().st_size > PEM_BYTES_MAX:
                raise UsageError(f"{path} is too large for a PEM file")
        if files.key.stat().st_mode & stat.S_IRWXO:
            if self.directory is not None:
                raise UsageError(f"{files.key} can be read by others", hint=f"chmod 600 {files.key}")
            logger.warning("every user of this machine can read the private key %s", files.key)

        # 2. Read them. If one is replaced meanwhile, the set may be mixed, so read them again.
        for _ in range(READ_ATTEMPTS):
            file_states = self._file_states()
            ca = b"" if files.ca is None else _pem(files.ca, "CERTIFICATE")
            certificate, key = _pem(files.certificate, "CERTIFICATE"), _pem(files.key, "PRIVATE KEY")
            client, server = client_context(self), server_context(self)
            if self._file_states() == file_states:
                return TlsMaterial(
                    ca=ca,
                    certificate=certificate,
                    key=key,
                    file_states=file_states,
                    client=client,
                    server=server,
                    expires_at_s=min(_times(certificate, _NOT_AFTER), default=0),
                    ca_expires_at_s=max(_times(ca, _NOT_AFTER), default=0),
                    starts_at_s=max(_times(certificate, _NOT_BEFORE), default=0),
                )
        raise UsageError(f"{files.certificate} or its key keeps changing")

    def _missing(self, path: Path) -> UsageError:
        if self.directory is None:
            return UsageError(f"{path} is not a file")
        hint = "nokv cert init CA, then nokv cert issue CA NAME --host HOST makes CA/NAME"
        if (self.directory / "ca.key").exists():
            hint = f"it is a CA: nokv cert issue {self.directory} NAME --host HOST makes {self.directory}/NAME"
        return UsageError(f"--tls-dir {self.directory} has no {path.name}", hint=hint)


def expiry_text(left_s: float) -> str:
    """Return words such as "expires in 3 days"."""
    if left_s <= 0:
        return "has expired"
    if left_s >= 2 * DAY_S:
        return f"expires in {round(left_s / DAY_S)} days"
    hours = math.ceil(left_s / HOUR_S)
    return "expires in 1 hour" if hours == 1 else f"expires in {hours} hours"


def _times(pem: bytes, which: int) -> list[int]:
    """Return one Unix time for each certificate in `pem`. `which` is _NOT_BEFORE or _NOT_AFTER.

    The certificates are parsed here, because the `ssl` module gives these times only after a handshake.
    """
    times = []
    # Find the base64 text between the BEGIN and END lines of each certificate.
    for body in re.findall(rb"^-----BEGIN [A-Z0-9 ]*CERTIFICATE-----(.*?)-----END", pem, re.MULTILINE | re.DOTALL):
        # RFC 5280, 4.1: the signed part comes first. It has an optional version, and then the serial number, the
        # algorithm, the issuer and the validity.
        certificate, *_ = _der_items(binascii.a2b_base64(body))
        signed_part, *_ = _der_items(certificate.content)
        fields = [item for item in _der_items(signed_part.content) if item.tag != _VERSION_TAG]
        _serial, _algorithm, _issuer, validity, *_ = fields

        tag, digits = _der_items(validity.content)[which]  # YYYYMMDDHHMMSSZ
        if tag == _UTC_TIME:  # It has only two digits for the year, which is between 1950 and 2049.
            digits = (b"19" if digits[:2] >= b"50" else b"20") + digits
        month_to_second = [int(digits[start : start + 2]) for start in range(4, 14, 2)]
        times.append(calendar.timegm((int(digits[:4]), *month_to_second)))
    return times


class _DerItem(NamedTuple):
    tag: int
    content: bytes


def _der_items(data: bytes) -> list[_DerItem]:
    """Split DER data, which OpenSSL has already validated, into its items."""
    items = []
    offset = 0
    while offset + 2 <= len(data):
        tag, size = data[offset : offset + 2]
        offset += 2
        if size & _LONG_LENGTH:
            length_bytes = size - _LONG_LENGTH
            size = int.from_bytes(data[offset : offset + length_bytes])
            offset += length_bytes
        items.append(_DerItem(tag, data[offset : offset + size]))
        offset += size
    return items


def _pem(path: Path, kind: str) -> bytes:
    """Read a PEM file, without the byte-order mark that Windows editors add and gRPC rejects.

    Raises UsageError, which names the file, if it is not PEM or does not contain a `kind`.
    """
    try:
        data = path.read_bytes().removeprefix(codecs.BOM_UTF8)
    except PermissionError:
        raise UsageError(f"{path} cannot be read by this user", hint=f"ls -l {path}") from None
    tool = "x509" if kind == "CERTIFICATE" else "pkey"
    if re.search(rb"^-----BEGIN [A-Z0-9 ]*%s-----" % kind.encode(), data, re.MULTILINE):
        return data

    # It has no such BEGIN line, so look for a common mistake.
    hint = f"a line in it begins with -----BEGIN {kind}-----"
    if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        hint = "it is UTF-16: save it as plain text"
    elif data.startswith(b"\x30"):  # the tag of a DER sequence
        hint = f"it is in DER form: openssl {tool} -inform der -in {path} -out {path.name}"
    raise UsageError(f"{path} is not a {kind.lower()} in PEM form", hint=hint)


def client_context(tls: Tls) -> ssl.SSLContext:
    """Build a client context from the files as they are now. Raises UsageError if they are inconsistent."""
    return _context(tls, ssl.PROTOCOL_TLS_CLIENT)


def server_context(tls: Tls) -> ssl.SSLContext:
    """Build a server context from the files as they are now. Raises UsageError if they are inconsistent."""
    return _context(tls, ssl.PROTOCOL_TLS_SERVER)


def _context(tls: Tls, protocol: int) -> ssl.SSLContext:
    """Build a context for `protocol`, which says whether it is for a client or a server."""
    ca, certificate, key = tls.files.ca, tls.files.certificate, tls.files.key
    context = ssl.SSLContext(protocol)
    serves = protocol == ssl.PROTOCOL_TLS_SERVER
    context.verify_mode = ssl.CERT_NONE if serves and not tls.files.client_certificates else ssl.CERT_REQUIRED
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # a trusted authority need not be a root
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.options |= ssl.OP_NO_RENEGOTIATION  # `http2/secure.py` cannot handle a write that needs to read first.
    context.set_alpn_protocols(["h2", "http/1.1"] if serves else ["h2"])

    # Load the authorities that are trusted, and then this side's own identity.
    try:
        if ca is not None:
            context.load_verify_locations(ca)
        elif not serves:
            context.load_default_certs()
    except ssl.SSLError as error:
        raise UsageError(f"{ca} is not a certificate: {_reason(error)}") from None
    try:
        context.load_cert_chain(certificate, key, password=tls.files.password or _no_password)
    except ssl.SSLError as error:
        hint = "check the password" if tls.files.password else ""
        raise UsageError(f"{certificate} and {key.name} do not fit together: {_reason(error)}", hint=hint) from None
    return context


def _no_password() -> bytes:
    """Refuse an encrypted key. Without this callback, OpenSSL would ask for the password on the terminal."""
    raise UsageError("the private key is encrypted", hint="use a key without a password")


def load_tls(directory: str | os.PathLike[str] | Tls | None) -> Tls | None:
    """Load the certificates in `directory`. None and an already loaded `Tls` are returned unchanged."""
    return directory if directory is None or isinstance(directory, Tls) else Tls(directory)


def tls_for(address: str, tls: Tls | None) -> Tls | None:
    """Return the identity for a new connection: `tls`, or else the user's own for a private local cluster there."""
    if tls is not None:
        return tls
    try:
        return load_tls(find_certificate(*split_address(address)))
    except UsageError, OSError:  # The cluster's folder is gone, or is not this user's. The server then refuses.
        return None


def refusal(address: str, tls: Tls | None, details: str, *, timeout_s: float = PROBE_TIMEOUT_S) -> NotTrusted | None:
    """Diagnose a failed call. Return NotTrusted if certificates or a TLS mismatch caused it, and otherwise None.

    gRPC's `details` usually say only "Socket closed", so this performs one handshake of its own if the server can be
    reached. It blocks for up to `timeout_s`.
    """
    if "failed to connect" not in details or "connection refused" in details.lower():
        return None
    host, port = split_address(address)
    try:
        connection = socket.create_connection((host, port), timeout_s)
    except OSError:
        return None  # The server is unreachable, which explains the failure.
    tls = tls_for(address, tls)
    with connection:
        why, hint = _diagnose_without_tls(connection) if tls is None else _diagnose_with_tls(connection, host, tls)
    return NotTrusted(f"{address}: {why}", hint=hint) if why else None


def served_expiry_s(address: str, tls: Tls, timeout_s: float) -> float | None:
    """Return the expiry time of a server's certificate, or None if the handshake fails. This blocks."""
    host, port = split_address(address)
    try:
        with (
            socket.create_connection((host, port), timeout_s) as connection,
            tls.client_context().wrap_socket(connection, server_hostname=host) as secured,
        ):
            return float(ssl.cert_time_to_seconds(str((secured.getpeercert() or {})["notAfter"])))
    except OSError:
        return None


def _diagnose_without_tls(connection: socket.socket) -> tuple[str, str]:
    """Return the reason and a hint if the server speaks TLS, and otherwise _NO_DIAGNOSIS."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE  # This only detects whether the server speaks TLS, and sends no data.
    context.set_alpn_protocols(["h2"])
    try:
        context.wrap_socket(connection, do_handshake_on_connect=True).close()
    except ssl.SSLError as error:
        if error.reason in ("WRONG_VERSION_NUMBER", "UNEXPECTED_EOF_WHILE_READING", "RECORD_LAYER_FAILURE", None):
            return _NO_DIAGNOSIS
    except OSError:
        return _NO_DIAGNOSIS
    hint = "--tls-dir DIR, with a certificate of the cluster's CA. The owner of a local cluster can name its folder"
    return "it speaks TLS and this side does not", hint


def _diagnose_with_tls(connection: socket.socket, host: str, tls: Tls) -> tuple[str, str]:
    """Try a handshake. Return the reason and a hint if TLS is at fault, and otherwise _NO_DIAGNOSIS."""
    own_hint = f"look at {tls.files.certificate}: expired, or from another CA than the server's?"
    own_hint = tls.expiry_warning(time.time(), days=0) or own_hint
    try:
        context = client_context(tls)
    except UsageError, OSError:
        return _NO_DIAGNOSIS  # The local files are being replaced, so the server cannot be diagnosed.
    try:
        with context.wrap_socket(connection, server_hostname=host) as secured:
            # In TLS 1.3 the server refuses a certificate only after the handshake, so its first byte is the proof.
            first_byte = secured.recv(1)
            return _NO_DIAGNOSIS if first_byte else ("it does not accept our certificate", own_hint)
    except ssl.SSLCertVerificationError as error:
        text = error.verify_message
        if "mismatch" in text or "doesn't match" in text or "not valid for" in text:
            hint = f"issue the server's certificate with --host {host}, or use the name that it has"
        else:
            hint = f"is the server's certificate from {tls.files.ca or 'a public authority'}, and still valid?"
        return f"its certificate is refused: {text}", hint
    except ssl.SSLError as error:
        if error.reason in ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE"):
            return "it speaks plain text, and we insist on TLS", "start it with --tls-dir, or leave --tls-dir out here"
        return f"it does not accept our certificate: {_reason(error)}", own_hint
    except TimeoutError:
        return _NO_DIAGNOSIS
    except OSError:
        return "it closed the connection in the handshake: it does not accept our certificate", own_hint


def _reason(error: ssl.SSLError) -> str:
    return (error.reason or str(error)).replace("_", " ").lower()


def _path(path: str | os.PathLike[str]) -> Path:
    return Path(expand_home(os.fspath(path)))
