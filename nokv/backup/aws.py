"""Combines the settings for S3: an option in the URL wins over a variable, and a variable over a profile.

botocore reads the profiles and chooses the credentials, so requests are signed as boto3 would sign them in the same
environment. obstore never looks for credentials itself, because its order of sources is another.
"""

import os
import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any

from nokv.errors import NotAllowed, Unavailable, UsageError

_CLIENT_OPTIONS = ("allow_invalid_certificates", "proxy_url", "proxy_ca_certificate", "proxy_excludes", "user_agent")
_TRUE = ("1", "true", "on", "yes", "y")  # as obstore reads a boolean


@dataclass(slots=True)
class Settings:
    """The arguments for obstore. If `credentials` is None and `config` has no keys, it looks for them itself."""

    config: dict[str, Any]
    endpoint: str = ""
    client: dict[str, Any] = field(default_factory=dict)
    credentials: Callable[[], dict[str, Any]] | None = None
    login_hint: str = ""  # for a request that fails while obstore asks for a token


def s3_settings(options: Mapping[str, str]) -> Settings:
    """Combine the caller's options, the variables and a profile. This may ask a service for credentials.

    Raises UsageError, NotAllowed if a source of credentials fails, and Unavailable if it does not answer."""
    # 1. Read the profile. One that the options name also wins over the keys in the environment.
    config: dict[str, Any] = dict(options)
    environ = os.environ
    session = _open_session(config.pop("profile", None))
    profile = _entries(session)

    def setting(option: str, *variables: str) -> str:
        """Return the first that is not empty: the option, one of the variables, or the profile's entry."""
        return next(filter(None, (options.get(option), *map(environ.get, variables), profile.get(option))), "")

    # 2. Find the server.
    settings = Settings(config, setting("endpoint", "AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"))
    if settings.endpoint:  # obstore would prefer the variable for S3 to `endpoint`
        config["endpoint"] = config["aws_endpoint_url_s3"] = settings.endpoint.rstrip("/")
    if region := setting("region", "AWS_REGION", "AWS_DEFAULT_REGION"):
        if not re.fullmatch(r"[\w.-]+", region, re.ASCII):
            raise UsageError(f"{region!r} is not the name of a region", hint="for example eu-central-1")
        config["region"] = region

    # 3. Decide how requests are made.
    # A bucket with Object Lock needs a checksum with every upload. Some other servers refuse it.
    wanted = setting("request_checksum_calculation", "AWS_REQUEST_CHECKSUM_CALCULATION").lower() != "when_required"
    if wanted and "AWS_CHECKSUM_ALGORITHM" not in environ:
        config.setdefault("checksum_algorithm", "SHA256")
    config.setdefault("disable_bulk_delete", True)  # obstore repeats a DELETE, but not the POST of a bulk delete
    settings.client = {name: value for name in _CLIENT_OPTIONS if (value := environ.get(f"AWS_{name.upper()}"))}
    if bundle := setting("ca_bundle", "AWS_CA_BUNDLE"):
        settings.client["root_certificate"] = _read_bundle(bundle)

    # 4. Find the credentials, unless the options have them or ask for anonymous requests.
    is_anonymous = "skip_signature" in config or environ.get("AWS_SKIP_SIGNATURE", "").lower() in _TRUE
    if "access_key_id" not in config and not is_anonymous:
        settings.credentials = _credentials(session)
    return settings


def _keys(where: str, key: object, secret: object, token: object = None) -> dict[str, Any]:
    """Check credentials and return them in obstore's form. They must be printable ASCII. `where` is for errors."""
    if not key or not secret:
        raise UsageError(f"{where} has only one of the access key's id and its secret", hint="set both")
    if not all(isinstance(part, str) and re.fullmatch(r"[ -~]*", part) for part in (key, secret, token or "")):
        raise UsageError(f"the credentials of {where} contain a line break or another invalid character")
    return {"access_key_id": key, "secret_access_key": secret, "token": token or None}


def _open_session(chosen: str | None) -> Any:
    """Return botocore's session for this profile, or else for the one that the environment selects."""
    try:
        from botocore.exceptions import ConfigParseError, ProfileNotFound
        from botocore.session import Session
    except ImportError:
        raise UsageError("backups in S3 need the package boto3", hint="pip install boto3") from None

    session = Session(profile=chosen or None)
    if session.get_config_variable("profile") == "":  # botocore would look for a profile without a name.
        session.get_component("config_store").set_config_variable("profile", None)
    try:
        session.get_scoped_config()
    except ConfigParseError as error:  # Its cause would show the line, which may hold a secret.
        raise UsageError(f"{error.kwargs['path']} is malformed", hint="it is an INI file") from None
    except ProfileNotFound as error:
        hint = "see ~/.aws/config and ~/.aws/credentials"
        raise UsageError(f"there is no profile {error.kwargs['profile']}", hint=hint) from None
    return session


def _entries(session: Any) -> dict[str, str]:
    """Return the profile's entries. "endpoint" is added: its endpoint for S3, or else its general one."""
    profile = session.get_scoped_config()
    services = session.full_config.get("services", {}).get(profile.get("services"), {})
    sections = [section for section in (services.get("s3"), profile.get("s3"), profile) if isinstance(section, dict)]
    endpoint = next(filter(None, (section.get("endpoint_url") for section in sections)), "")
    return {name: value for name, value in profile.items() if isinstance(value, str)} | {"endpoint": endpoint}


def _credentials(session: Any) -> Callable[[], dict[str, Any]]:
    """Return a function that gives the current credentials of the source that botocore chooses."""
    name = session.get_config_variable("profile")
    source = f"the profile {name}" if name else "the environment"
    with _logging_in(source):
        credentials = session.get_credentials()
    if credentials is None:
        hint = "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or AWS_PROFILE"
        raise UsageError(f"{source} has no credentials", hint=f"aws configure --profile {name}" if name else hint)

    def current() -> dict[str, Any]:
        with _logging_in(source):
            found = credentials.get_frozen_credentials()
        # Only botocore knows when the credentials expire. It keeps and renews them, so obstore asks for each request.
        return _keys(source, found.access_key, found.secret_key, found.token) | {"expires_at": datetime.now(UTC)}

    return current


@contextmanager
def _logging_in(source: str) -> Iterator[None]:
    """Translate the errors with which botocore fails to get credentials."""
    from botocore import exceptions

    try:
        yield
    except exceptions.PartialCredentialsError:
        raise UsageError(f"{source} has only one of the access key's id and its secret", hint="set both") from None
    except (exceptions.ConnectionError, exceptions.HTTPClientError) as error:
        raise Unavailable(f"{source} cannot log in: {error}", hint="check the network") from None
    except (exceptions.BotoCoreError, exceptions.ClientError, OSError, ValueError, RuntimeError) as error:
        hint = "try it with: aws sts get-caller-identity. Single sign-on needs: aws sso login"
        raise NotAllowed(f"{source} gives no credentials: {error}", hint=hint) from None


def _read_bundle(path: str) -> bytes:
    hint = "AWS_CA_BUNDLE or ca_bundle names a PEM file with the certificate of the server's authority"
    try:
        with open(os.path.expanduser(path), "rb") as file:
            data = file.read()
    except OSError as error:
        raise UsageError(f"the certificate bundle {path} cannot be read: {error.strerror}", hint=hint) from None
    if b"-----BEGIN CERTIFICATE-----" not in data:
        raise UsageError(f"{path} holds no certificate", hint=hint)
    return data
