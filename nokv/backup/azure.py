"""Reads the variables of Azure's own tools, which obstore does not know.

An option in the URL wins over obstore's variables, these over a connection string, and that over AZURE_STORAGE_ACCOUNT
and AZURE_STORAGE_KEY. A key or an endpoint that was given for one account is never used for another.
"""

from collections.abc import Mapping
from typing import Any
from urllib.parse import urlsplit

from nokv.backup.aws import Settings
from nokv.errors import UsageError

_CONNECTION = "AZURE_STORAGE_CONNECTION_STRING"
_CREDENTIALS = ("account_key", "access_key", "master_key", "sas_key", "sas_token", "token", "skip_signature")
_VARIABLES_HINT = f"set AZURE_STORAGE_ACCOUNT with AZURE_STORAGE_KEY or AZURE_STORAGE_SAS_TOKEN, or set {_CONNECTION}"


def azure_settings(options: Mapping[str, str], environ: Mapping[str, str]) -> Settings:
    """Combine the caller's options and the variables. Raises UsageError. Nothing is sent anywhere."""

    def own(name: str) -> str:
        """Return an option of the URL, or else the variable that obstore itself would read for it."""
        return (
            options.get(name)
            or environ.get(f"AZURE_STORAGE_{name.upper()}")
            or environ.get(f"AZURE_{name.upper()}", "")
        )

    config: dict[str, Any] = dict(options)
    account, endpoint = own("account_name"), own("endpoint")
    has_credentials = any(map(own, _CREDENTIALS))

    # Fill in what is missing: first from the connection string, and then from the variables of Azure's tools.
    of_variables = {
        "account_name": environ.get("AZURE_STORAGE_ACCOUNT", ""),
        "account_key": environ.get("AZURE_STORAGE_KEY", ""),
        "endpoint": environ.get("AZURE_STORAGE_SERVICE_ENDPOINT", ""),
    }
    for source in (_parse_connection(environ.get(_CONNECTION, "")), of_variables):
        if account and source.get("account_name", "") not in ("", account):
            continue  # These settings are for another account.
        account = account or source.get("account_name", "")
        endpoint = endpoint or source.get("endpoint", "")
        secrets = {name: source[name] for name in ("account_key", "sas_key", "use_emulator") if source.get(name)}
        if secrets and not has_credentials:
            config |= secrets
            has_credentials = True

    if account:
        config["account_name"] = account
    elif not own("use_emulator"):
        raise UsageError(
            "no Azure storage account is named", hint=f"add ?account_name= to the URL, or {_VARIABLES_HINT}"
        )
    if endpoint:
        config["endpoint"] = endpoint.rstrip("/")
    hint = f"no key was given, so Microsoft Entra ID was tried; to use a key, {_VARIABLES_HINT}"
    return Settings(config, endpoint, login_hint="" if has_credentials else hint)


def _parse_connection(text: str) -> dict[str, str]:
    """Return obstore's settings for a connection string. Errors never repeat a part of it, which may be a secret."""
    parts = [part.partition("=") for part in text.strip().split(";") if part.strip()]
    if not parts:
        return {}

    # The string is a list of NAME=VALUE, separated by semicolons. The emulator has a short form with a fixed account.
    fields = {name.strip().lower(): value.strip() for name, _, value in parts}
    if fields.get("usedevelopmentstorage", "").lower() == "true":
        return {"account_name": "devstoreaccount1", "use_emulator": "true"}

    # The account and the endpoint can each be derived from the other.
    endpoint = fields.get("blobendpoint", "")
    account = fields.get("accountname") or _account_of(endpoint)
    if not account or not all(equals for _, equals, _ in parts):
        hint = "it looks like AccountName=NAME;AccountKey=KEY, or BlobEndpoint=URL;SharedAccessSignature=TOKEN"
        raise UsageError(f"{_CONNECTION} is malformed", hint=hint)
    if not endpoint and (suffix := fields.get("endpointsuffix")):
        endpoint = f"{fields.get('defaultendpointsprotocol', 'https').lower()}://{account}.blob.{suffix}"
    return {
        "account_name": account,
        "endpoint": endpoint,
        "account_key": fields.get("accountkey", ""),
        "sas_key": fields.get("sharedaccesssignature", "").removeprefix("?"),
    }


def _account_of(endpoint: str) -> str:
    """Return the account of an endpoint, which is the first part of its host, or the path of an emulator."""
    try:
        parts = urlsplit(endpoint)
    except ValueError:
        return ""
    return parts.path.strip("/") or (parts.hostname or "").partition(".")[0]
