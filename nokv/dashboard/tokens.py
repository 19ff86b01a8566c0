"""Access tokens for the dashboard. Each has a name, which appears in logs, and a role.

A token file has one `NAME ROLE TOKEN` per line, and must be readable only by its owner.
"""

import hmac
import os
import re
import secrets
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path

from nokv.env.paths import exists
from nokv.errors import UsageError
from nokv.rpc.roles import Role, parse_role

FILE_BYTES_MAX = 64 << 10
SECRET_BYTES = 24  # of randomness in a new token
_NAME = re.compile(r"[\w.@-]{1,64}")  # such as a user name or a mail address
_SECRET = re.compile(r"[A-Za-z0-9_-]{20,200}")  # safe in a URL, and too long to guess


@dataclass(frozen=True, slots=True)
class Token:
    name: str
    role: Role
    secret: str = field(repr=False)


def new_tokens() -> list[Token]:
    """Return two random tokens: one for a reader, and one for an administrator."""
    roles = {"viewer": Role.READER, "operator": Role.ADMIN}
    return [Token(name, role, secrets.token_urlsafe(SECRET_BYTES)) for name, role in roles.items()]


def find_token(tokens: Iterable[Token], secret: str) -> Token | None:
    """Return the token with this secret, or None. The time of a comparison reveals nothing about a secret."""
    given = secret.encode()
    return next((token for token in tokens if hmac.compare_digest(token.secret.encode(), given)), None)


def links(url: str, tokens: Iterable[Token], *, drills: bool) -> dict[str, str]:
    """Return a URL for each role; the admin's only with `drills`. The token is in the fragment, which is never sent."""
    by_role = {str(token.role): f"{url}/#token={token.secret}" for token in tokens}
    return by_role if drills or Role.READER not in by_role else {str(Role.READER): by_role[Role.READER]}


def load_tokens(path: Path) -> list[Token]:
    """Read a token file. If it does not exist, create it with a reader's and an admin's token."""
    if not exists(path):
        with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w", encoding="utf-8") as new:
            lines = [f"{token.name} {token.role} {token.secret}\n" for token in new_tokens()]
            new.write("# NAME ROLE TOKEN\n" + "".join(lines))
    with open(path, "rb") as file:
        if os.fstat(file.fileno()).st_mode & 0o077:  # any permission for the group or for others
            raise UsageError(f"other users have access to the tokens in {path}", hint=f"chmod 600 {path}")
        return parse_tokens(file.read(FILE_BYTES_MAX + 1), str(path))  # the extra byte reveals a file that is too long


def parse_tokens(data: bytes, path: str) -> list[Token]:
    """Parse a token file. A UsageError names the bad line but never quotes it, because it may contain a secret."""
    if len(data) > FILE_BYTES_MAX:
        raise UsageError(f"{path}: a file of tokens has at most {FILE_BYTES_MAX:,} bytes")
    by_secret: dict[str, Token] = {}
    for number, line in enumerate(data.decode("utf-8-sig", "replace").splitlines(), start=1):
        content, _, _comment = line.partition("#")
        match content.split():
            case []:
                continue
            case [name, role, secret] if _NAME.fullmatch(name) and role in list(Role) and _SECRET.fullmatch(secret):
                if secret in by_secret:
                    raise UsageError(f"{path}:{number}: {by_secret[secret].name} has the same token")
                by_secret[secret] = Token(name, parse_role(role), secret)
            case _:
                hint = f"a role is one of {', '.join(Role)}; a token has 20 to 200 letters, digits, - and _"
                raise UsageError(f"{path}:{number}: this is not NAME ROLE TOKEN", hint=hint)
    if not by_secret:
        raise UsageError(f"{path} has no token", hint="delete the file, and it is made with new ones")
    return list(by_secret.values())
