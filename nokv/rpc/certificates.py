"""A simple certificate authority in a directory, used by `nokv cert init` and `nokv cert issue`.

    CA/ca.crt, CA/ca.key                 the authority; ca.key stays where certificates are issued
    CA/NAME/ca.crt, tls.crt, tls.key     one identity, to be copied to its machine as `--tls-dir`

Keys are ECDSA P-256, and the common name is NAME. An identity with hosts can act as a server and a client, and one
without only as a client. Its role is stored as an organizational unit (`roles.py`). Directories have mode 0700 and
files 0600. The `cryptography` package does the X.509 work.
"""

import datetime
import ipaddress
import os
import re
import shlex
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from nokv.env.paths import exists
from nokv.env.whole import make_private_directory, replacing
from nokv.errors import NotFound, PreconditionFailed, UsageError
from nokv.rpc.roles import UNIT_PREFIX, Role, parse_role, role_of_units
from nokv.rpc.tls import CA_FILE, CERTIFICATE_FILE, KEY_FILE

if TYPE_CHECKING:
    from cryptography import x509

CA_KEY_FILE = "ca.key"
CA_DAYS = 3650
IDENTITY_DAYS = 365
DAYS_MAX = 36_500
SKEW = datetime.timedelta(minutes=5)
"""Certificates are backdated by this much, because the clocks of a cluster's machines differ."""
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")
"""The name of an identity, which is also that of its directory."""
_HOST = re.compile(r"[A-Za-z0-9*]([A-Za-z0-9.-]{0,251}[A-Za-z0-9])?")
"""A DNS name of up to 253 characters, which may begin with the wildcard `*`."""


@dataclass(slots=True)
class Issued:
    """Describes a certificate that was just made, for the output of `nokv cert`."""

    name: str
    directory: str
    hosts: list[str]
    not_after: str
    fingerprint_sha256: str
    role: str = ""


def init_ca(
    directory: str | Path, *, name: str = "NoKV CA", days: int = CA_DAYS, resume: bool = False, now: datetime.datetime
) -> Issued:
    """Create an authority in `directory`.

    Raises PreconditionFailed if one exists, because replacing it would invalidate all of its certificates. With
    `resume`, a key that an interrupted call has left is used.
    """
    require_cryptography()
    from cryptography import x509
    from cryptography.hazmat.primitives.asymmetric import ec
    from cryptography.x509.oid import NameOID

    # 1. Check that no authority is replaced.
    path = Path(directory)
    has_key = os.path.lexists(path / CA_KEY_FILE)
    if os.path.lexists(path / CA_FILE) or (has_key and not resume):
        raise PreconditionFailed(
            f"{path} already holds a CA", hint=f"nokv cert issue {shlex.quote(str(path))} NAME --host HOST"
        )

    # 2. Sign its certificate with its own key.
    key = _load_key(path) if has_key else ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
    certificate = _sign(
        x509.CertificateBuilder()
        .subject_name(subject)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_key_usage(sign_certificates=True), critical=True),
        issuer=subject,
        issuer_key=key,
        public_key=key.public_key(),
        not_before=now - SKEW,
        not_after=now + datetime.timedelta(days=_checked_days(days)),
    )

    # 3. Write the files. The certificate comes last, because it marks the authority as complete.
    make_private_directory(path)
    if not has_key:
        _write(path / CA_KEY_FILE, _key_pem(key))
    _write(path / CA_FILE, _pem(certificate))
    return _describe(name, path, hosts=[], certificate=certificate)


def issue(
    ca: str | Path,
    name: str,
    hosts: Sequence[str] = (),
    *,
    days: int = IDENTITY_DAYS,
    renew: bool = False,
    role: str | None = None,
    now: datetime.datetime,
) -> Issued:
    """Issue the identity CA/NAME. With `renew`, replace its certificate and key, which servers reload automatically.

    A renewed identity keeps its role and hosts unless new ones are given. The default role of a new identity is node if
    it has hosts, and admin otherwise.
    """
    require_cryptography()
    from cryptography import x509
    from cryptography.hazmat.primitives.asymmetric import ec
    from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

    # 1. Check the name and the authority, and that no identity is replaced by accident.
    path = Path(ca)
    if not _NAME.fullmatch(name) or name in (CA_FILE, CA_KEY_FILE):
        raise UsageError(f"{name!r} is not a valid name for a certificate", hint="letters, digits, dot, dash: store-1")
    ca_certificate, ca_key = _load_ca(path)
    if now >= ca_certificate.not_valid_after_utc:
        raise PreconditionFailed(f"the CA in {path} has expired", hint="make a new one: nokv cert init")
    target = path / name
    # An interrupted call may have left a key, but only after a copy of the authority's certificate.
    was_interrupted = (target / CA_FILE).is_file() and (target / CA_FILE).read_bytes() == (path / CA_FILE).read_bytes()
    in_use = [CERTIFICATE_FILE] if was_interrupted else [CERTIFICATE_FILE, KEY_FILE, CA_FILE]
    if any(os.path.lexists(target / file) for file in in_use) and not renew:
        raise PreconditionFailed(f"{target} already exists", hint="--renew replaces its certificate and key")

    # 2. Make a new key, and sign its certificate, which cannot outlive the authority's.
    hosts = hosts or hosts_in(target / CERTIFICATE_FILE)
    if role is None:
        role = _role_in(target / CERTIFICATE_FILE) or (Role.NODE if hosts else Role.ADMIN)
    unit = x509.NameAttribute(NameOID.ORGANIZATIONAL_UNIT_NAME, UNIT_PREFIX + parse_role(role))
    key = ec.generate_private_key(ec.SECP256R1())
    purposes = [ExtendedKeyUsageOID.CLIENT_AUTH, *([ExtendedKeyUsageOID.SERVER_AUTH] if hosts else [])]
    builder = (
        x509.CertificateBuilder()
        .subject_name(x509.Name([unit, x509.NameAttribute(NameOID.COMMON_NAME, name)]))
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_key_usage(sign_certificates=False), critical=True)
        .add_extension(x509.ExtendedKeyUsage(purposes), critical=False)
    )
    if hosts:
        builder = builder.add_extension(
            x509.SubjectAlternativeName([_general_name(host) for host in hosts]), critical=False
        )
    certificate = _sign(
        builder,
        issuer=ca_certificate.subject,
        issuer_key=ca_key,
        public_key=key.public_key(),
        not_before=now - SKEW,
        not_after=min(now + datetime.timedelta(days=_checked_days(days)), ca_certificate.not_valid_after_utc),
    )

    # 3. Write the files. The certificate comes last, so that an interrupted call can simply be repeated.
    make_private_directory(target)
    _write(target / CA_FILE, (path / CA_FILE).read_bytes())
    _write(target / KEY_FILE, _key_pem(key))
    _write(target / CERTIFICATE_FILE, _pem(certificate))
    return replace(_describe(name, target, list(hosts), certificate), role=str(role))


def hosts_in(path: Path) -> list[str]:
    """Return the host names and addresses in a certificate, or an empty list if it is missing or damaged."""
    from cryptography import x509

    try:
        extensions = x509.load_pem_x509_certificate(path.read_bytes()).extensions
        names = extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except FileNotFoundError, ValueError, x509.ExtensionNotFound:
        return []
    return [str(name.value) for name in names if isinstance(name, x509.DNSName | x509.IPAddress)]


def _role_in(path: Path) -> Role | None:
    """Return the role in a certificate, or None if the file is missing or names no role."""
    from cryptography import x509
    from cryptography.x509.oid import NameOID

    unknown = UsageError(f"the role of {path} cannot be read", hint="name it with --role")
    try:
        subject = x509.load_pem_x509_certificate(path.read_bytes()).subject
    except FileNotFoundError:
        return None
    except ValueError:
        raise unknown from None
    units = [str(unit.value) for unit in subject.get_attributes_for_oid(NameOID.ORGANIZATIONAL_UNIT_NAME)]
    role = role_of_units(units)
    if role is None:
        raise unknown
    return role if units else None


def require_cryptography() -> None:
    """Raise UsageError unless certificates can be made here."""
    try:
        import cryptography  # noqa: F401
    except ModuleNotFoundError:
        raise UsageError("certificates need the package cryptography", hint="pip install cryptography") from None


def _checked_days(days: int) -> int:
    if not 1 <= days <= DAYS_MAX:
        raise UsageError(f"a certificate is valid for 1 to {DAYS_MAX} days, not {days}")
    return days


def _load_ca(path: Path) -> tuple[x509.Certificate, Any]:
    """Return the certificate and the private key of the authority in a directory."""
    from cryptography import x509

    for file in (path / CA_FILE, path / CA_KEY_FILE):
        if not exists(file):
            raise NotFound(f"{path} has no {file.name}", hint=f"nokv cert init {shlex.quote(str(path))}")
    key = _load_key(path)
    try:
        return x509.load_pem_x509_certificate((path / CA_FILE).read_bytes()), key
    except ValueError as error:
        raise UsageError(f"{path}: the CA cannot be read: {error}") from None


def _load_key(path: Path) -> Any:
    from cryptography.hazmat.primitives.asymmetric import ec
    from cryptography.hazmat.primitives.serialization import load_pem_private_key

    try:
        key = load_pem_private_key((path / CA_KEY_FILE).read_bytes(), password=None)
    except (ValueError, TypeError) as error:
        raise UsageError(f"{path}: the CA cannot be read: {error}") from None
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise UsageError(f"{path / CA_KEY_FILE} is not an elliptic-curve key")
    return key


def check_host(host: str) -> str:
    """Return a host as `hosts_in` reports it. Raise UsageError if no certificate can name it."""
    try:
        return str(ipaddress.ip_address(host.strip("[]")))
    except ValueError:
        if not _HOST.fullmatch(host):
            raise UsageError(f"--host {host!r} is neither a name nor an address", hint="without a port") from None
        return host


def _general_name(host: str) -> x509.GeneralName:
    from cryptography import x509

    name = check_host(host)
    try:
        return x509.IPAddress(ipaddress.ip_address(name))
    except ValueError:
        return x509.DNSName(name)


def _key_usage(*, sign_certificates: bool) -> x509.KeyUsage:
    from cryptography import x509

    return x509.KeyUsage(
        digital_signature=True,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=sign_certificates,
        crl_sign=sign_certificates,
        encipher_only=False,
        decipher_only=False,
    )


def _sign(
    builder: x509.CertificateBuilder,
    *,
    issuer: x509.Name,
    issuer_key: Any,
    public_key: Any,
    not_before: datetime.datetime,
    not_after: datetime.datetime,
) -> x509.Certificate:
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes

    return (
        builder.issuer_name(issuer)
        .public_key(public_key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(not_before)
        .not_valid_after(not_after)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(public_key), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(issuer_key.public_key()), critical=False)
        .sign(issuer_key, hashes.SHA256())
    )


def _pem(certificate: x509.Certificate) -> bytes:
    from cryptography.hazmat.primitives.serialization import Encoding

    return certificate.public_bytes(Encoding.PEM)


def _key_pem(key: Any) -> bytes:
    from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

    return bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))


def _describe(name: str, directory: Path, hosts: list[str], certificate: x509.Certificate) -> Issued:
    from cryptography.hazmat.primitives import hashes

    fingerprint = certificate.fingerprint(hashes.SHA256()).hex()
    return Issued(name, str(directory), hosts, certificate.not_valid_after_utc.isoformat(), fingerprint)


def _write(path: Path, data: bytes) -> None:
    """Write a file atomically. It has mode 0600 from the moment of its creation."""
    with replacing(str(path), 0o600) as file:
        file.write(data)
