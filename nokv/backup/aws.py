"""Reads the settings of the AWS tools that obstore does not: profiles, and the order in which settings win.

An option in the URL wins over a variable, and a variable over a profile.
"""

from __future__ import annotations

import configparser
import json
import os
import re
import shlex
import subprocess
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import partial
from typing import Any

from nokv.errors import NotAllowed, UsageError

__all__ = ["Settings", "s3_settings"]

PROCESS_TIMEOUT_S = 30
# With one of these variables, obstore finds credentials by itself, or needs none.
_OTHER_SOURCES = (
    "AWS_WEB_IDENTITY_TOKEN_FILE",
    "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
    "AWS_CONTAINER_CREDENTIALS_FULL_URI",
    "AWS_SKIP_SIGNATURE",
)
_CLIENT_OPTIONS = ("allow_invalid_certificates", "proxy_url", "proxy_ca_certificate", "proxy_excludes", "user_agent")
# A line "endpoint_url = URL" in the indented block that a profile or a services section has for S3.
_NESTED_ENDPOINT = re.compile(r"^\s*endpoint_url\s*=\s*(\S+)", re.MULTILINE)


@dataclass(slots=True)
class Settings:
    """The arguments for obstore. If `credentials` is None and `config` has no keys, it looks for them itself."""

    config: dict[str, Any]
    endpoint: str = ""
    client: dict[str, Any] = field(default_factory=dict)
    credentials: Callable[[], dict[str, Any]] | None = None
    login_hint: str = ""  # for a request that fails while obstore asks for a token


def s3_settings(options: Mapping[str, str], environ: Mapping[str, str]) -> Settings:
    """Combine the caller's options, the variables and a profile. Raises UsageError. Nothing is sent anywhere."""
    # 1. Read the profile. `chosen` is the one in the options, and `named` may also come from a variable.
    config: dict[str, Any] = dict(options)
    chosen = config.pop("profile", None)
    named = chosen or environ.get("AWS_PROFILE") or environ.get("AWS_DEFAULT_PROFILE")
    has_keys = "access_key_id" in config or "AWS_ACCESS_KEY_ID" in environ
    profile = _read_profile(named, environ, with_secrets=bool(named) or not has_keys)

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
        settings.credentials = _credentials(profile, named, {} if chosen else environ, environ)
    return settings


def _credentials(
    profile: Mapping[str, str], named: str | None, variables: Mapping[str, str], environ: Mapping[str, str]
) -> Callable[[], dict[str, Any]] | None:
    """Return the source of the credentials, or None to use those of the container's or the instance's role.

    `named` is the profile that the user has asked for, if any. Keys are taken from `variables`, which is either
    `environ` or empty."""
    # 1. Keys in the environment.
    names = ("aws_access_key_id", "aws_secret_access_key", "aws_session_token")
    key, secret, token = (variables.get(name.upper()) for name in names)
    if key or secret:
        return _keys("the environment", key, secret, token or variables.get("AWS_TOKEN")).copy

    # 2. A source that only obstore knows, unless the user has asked for a profile.
    has_other_source = any(map(environ.get, _OTHER_SOURCES))  # obstore reads these itself
    if not named and has_other_source:
        return None

    # 3. The profile's keys or its program. The keys of a profile with a role are not those of that role.
    if "role_arn" not in profile:
        if profile.keys() & set(names):
            return _keys(f"the profile {named or 'default'}", *map(profile.get, names)).copy
        if "credential_process" in profile:
            return partial(_ask_process, profile["credential_process"])

    # 4. Nothing was found. Refuse if the instance's role is not what the user meant, or may not be asked.
    if named and (not has_other_source or "role_arn" in profile):
        command = f"aws configure export-credentials --profile {named}"
        hint = f"for a role or single sign-on, use another profile with: credential_process = {command}"
        raise UsageError(f"the profile {named} has neither its own keys nor a credential_process", hint=hint)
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


def _ask_process(command: str) -> dict[str, Any]:
    """Run a profile's credential_process, and return the credentials that it prints. Raises NotAllowed."""
    try:
        done = subprocess.run(
            shlex.split(command),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            timeout=PROCESS_TIMEOUT_S,
            check=True,
        )
        answer = json.loads(done.stdout)
        keys = _keys("credential_process", answer["AccessKeyId"], answer["SecretAccessKey"], answer.get("SessionToken"))
        expiry = answer.get("Expiration")
        return keys | {"expires_at": datetime.fromisoformat(expiry).astimezone(UTC) if expiry else None}
    except (OSError, subprocess.SubprocessError, ValueError, LookupError, TypeError) as error:
        raise NotAllowed(f"the profile's credential_process has failed: {error}", hint="run it by hand") from None


def _read_profile(named: str | None, environ: Mapping[str, str], *, with_secrets: bool) -> dict[str, str]:
    """Return a profile's entries from the config file, and `with_secrets` from the credentials file too.

    The entry "endpoint" is added. It is the profile's endpoint for S3, or else its general one."""
    name = named or "default"
    config = _read_file(environ.get("AWS_CONFIG_FILE") or "~/.aws/config")
    secrets = _read_file(environ.get("AWS_SHARED_CREDENTIALS_FILE") or "~/.aws/credentials") if with_secrets else {}
    parts = [config.get(f"profile {name}"), config.get(name) if name == "default" else None, secrets.get(name)]
    if named and all(part is None for part in parts):
        raise UsageError(f"there is no profile {named}", hint="see ~/.aws/config and ~/.aws/credentials")
    profile = {key: value for part in parts for key, value in (part or {}).items()}

    service = config.get(f"services {profile.get('services')}", {}).get("s3") or profile.get("s3", "")
    nested = _NESTED_ENDPOINT.search(service)
    return profile | {"endpoint": nested[1] if nested else profile.get("endpoint_url", "")}


def _read_file(path: str) -> dict[str, dict[str, str]]:
    parser = configparser.RawConfigParser(strict=False)
    try:
        parser.read(os.path.expanduser(path), encoding="utf-8-sig")
    except (configparser.Error, UnicodeError) as error:  # its message would show the line, which may hold a secret
        raise UsageError(f"{path} is malformed ({type(error).__name__})", hint="it is an INI file") from None
    return {section: dict(parser[section]) for section in parser.sections()}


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
