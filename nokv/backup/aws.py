"""Combines the settings for S3: an option in the URL wins over a variable, and a variable over a profile.

Profiles are left to botocore, and their credentials to obstore's provider for it, so every kind that the AWS tools know
works here too. Both are imported only if the user has a profile, because that takes longer than a small backup.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any

from nokv.errors import NotAllowed, Unavailable, UsageError

__all__ = ["Settings", "s3_settings"]

# With one of these variables, obstore finds credentials by itself, or needs none.
_OTHER_SOURCES = (
    "AWS_WEB_IDENTITY_TOKEN_FILE",
    "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
    "AWS_CONTAINER_CREDENTIALS_FULL_URI",
    "AWS_SKIP_SIGNATURE",
)
_CLIENT_OPTIONS = ("allow_invalid_certificates", "proxy_url", "proxy_ca_certificate", "proxy_excludes", "user_agent")
# botocore would try these after a profile. obstore asks for the role of a container or an instance itself.
_FALLBACKS = ("ec2-credentials-file", "boto-config", "container-role", "iam-role")


@dataclass(slots=True)
class Settings:
    """The arguments for obstore. If `credentials` is None and `config` has no keys, it looks for them itself."""

    config: dict[str, Any]
    endpoint: str = ""
    client: dict[str, Any] = field(default_factory=dict)
    credentials: Callable[[], dict[str, Any]] | None = None
    login_hint: str = ""  # for a request that fails while obstore asks for a token


def s3_settings(options: Mapping[str, str], environ: Mapping[str, str]) -> Settings:
    """Combine the caller's options, the variables and a profile. Nothing is sent anywhere.

    Raises UsageError, or NotAllowed if the profile's credential_process fails."""
    # 1. Read the profile. `chosen` is the one in the options, and `named` may also come from a variable.
    config: dict[str, Any] = dict(options)
    chosen = config.pop("profile", None)
    named = chosen or environ.get("AWS_PROFILE") or environ.get("AWS_DEFAULT_PROFILE")
    has_keys = "access_key_id" in config or "AWS_ACCESS_KEY_ID" in environ
    session = _open_profile(named, environ, with_secrets=bool(named) or not has_keys)
    profile = {} if session is None else _entries(session)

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
    if "access_key_id" not in config and "skip_signature" not in config:
        # A profile in the URL wins over the keys in the environment.
        settings.credentials = _credentials(session, named, {} if chosen else environ, environ)
    return settings


def _credentials(
    session: Any, named: str | None, variables: Mapping[str, str], environ: Mapping[str, str]
) -> Callable[[], dict[str, Any]] | None:
    """Return the source of the credentials, or None to use those of the container's or the instance's role.

    `session` has the profile, or is None. `named` is its name if the user has asked for it. Keys are taken from
    `variables`, which is either `environ` or empty."""
    # 1. Keys in the environment.
    names = ("aws_access_key_id", "aws_secret_access_key", "aws_session_token")
    key, secret, token = (variables.get(name.upper()) for name in names)
    if key or secret:
        return _keys("the environment", key, secret, token or variables.get("AWS_TOKEN")).copy

    # 2. A source that only obstore knows, unless the user has asked for a profile.
    has_other_source = any(map(environ.get, _OTHER_SOURCES))  # obstore reads these itself
    if not named and has_other_source:
        return None

    # 3. Whatever the profile names: keys, a program, a role or single sign-on.
    if session is not None and (provider := _profile_credentials(session)) is not None:
        return provider

    # 4. Nothing was found. Refuse if the instance's role is not what the user meant, or may not be asked.
    if named and not has_other_source:
        raise UsageError(f"the profile {named} has no credentials", hint=f"aws configure --profile {named}")
    if environ.get("AWS_EC2_METADATA_DISABLED", "").lower() == "true" and not has_other_source:
        raise UsageError(
            "there are no credentials", hint="set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or AWS_PROFILE"
        )
    return None


def _keys(where: str, key: object, secret: object, token: object = None) -> dict[str, Any]:
    """Check credentials and return them in obstore's form. They must be printable ASCII. `where` is for errors."""
    if not key or not secret:
        raise UsageError(f"{where} has only one of the access key's id and its secret", hint="set both")
    if not all(isinstance(part, str) and re.fullmatch(r"[ -~]*", part) for part in (key, secret, token or "")):
        raise UsageError(f"the credentials of {where} contain a line break or another invalid character")
    return {"access_key_id": key, "secret_access_key": secret, "token": token or None, "expires_at": None}


def _open_profile(named: str | None, environ: Mapping[str, str], *, with_secrets: bool) -> Any:
    """Return botocore's session for the named profile or the default one, or None if there is no default profile.

    The credentials file is read only `with_secrets`."""
    config = environ.get("AWS_CONFIG_FILE") or "~/.aws/config"
    secrets = (environ.get("AWS_SHARED_CREDENTIALS_FILE") or "~/.aws/credentials") if with_secrets else os.devnull
    if not named and not any(os.path.isfile(os.path.expanduser(path)) for path in (config, secrets)):
        return None
    try:
        from botocore.exceptions import ConfigParseError
        from botocore.session import Session
    except ImportError:
        raise UsageError("the profiles in ~/.aws need the package boto3", hint="pip install boto3") from None

    session = Session(profile=named or "default")  # With a profile, it ignores the keys in the environment.
    session.set_config_variable("config_file", config)
    session.set_config_variable("credentials_file", secrets)
    try:
        if session.profile in session.available_profiles:
            return session
    except ConfigParseError as error:  # Its cause would show the line, which may hold a secret.
        raise UsageError(f"{error.kwargs['path']} is malformed", hint="it is an INI file") from None
    if named:
        raise UsageError(f"there is no profile {named}", hint="see ~/.aws/config and ~/.aws/credentials")
    return None


def _entries(session: Any) -> dict[str, str]:
    """Return the profile's entries. "endpoint" is added: its endpoint for S3, or else its general one."""
    profile = session.get_scoped_config()
    services = session.full_config.get("services", {}).get(profile.get("services"), {})
    sections = [section for section in (services.get("s3"), profile.get("s3"), profile) if isinstance(section, dict)]
    endpoint = next(filter(None, (section.get("endpoint_url") for section in sections)), "")
    return {name: value for name, value in profile.items() if isinstance(value, str)} | {"endpoint": endpoint}


def _profile_credentials(session: Any) -> Callable[[], dict[str, Any]] | None:
    """Return the source of a profile's credentials, or None if it names none."""
    with _logging_in(session.profile):
        for method in _FALLBACKS:
            session.get_component("credential_provider").remove(method)
        if session.get_credentials() is None:
            return None
    from obstore.auth.boto3 import Boto3CredentialProvider

    # Only botocore knows when the credentials expire. It keeps and renews them, so obstore asks for each request.
    provider = Boto3CredentialProvider(session, ttl=timedelta(0))

    def current() -> dict[str, Any]:
        with _logging_in(session.profile):
            found = provider()
        keys = _keys(
            f"the profile {session.profile}", found["access_key_id"], found["secret_access_key"], found["token"]
        )
        return keys | {"expires_at": found["expires_at"]}

    return current


@contextmanager
def _logging_in(profile: str) -> Iterator[None]:
    """Translate the errors with which botocore fails to get a profile's credentials."""
    from botocore import exceptions

    try:
        yield
    except (exceptions.ConnectionError, exceptions.HTTPClientError) as error:
        raise Unavailable(f"the profile {profile} cannot log in: {error}", hint="check the network") from None
    except (exceptions.BotoCoreError, exceptions.ClientError, OSError, ValueError, RuntimeError) as error:
        hint = f"try it with: aws sts get-caller-identity --profile {profile}. Single sign-on needs: aws sso login"
        raise NotAllowed(f"the profile {profile} gives no credentials: {error}", hint=hint) from None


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
