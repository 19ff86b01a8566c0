"""Users, roles, tokens and permission checks.

A range is a key and an end, as in etcd. An empty end means only that key, and OPEN_END all keys from it on. An empty
user name stands for a caller that has not authenticated.
"""

from collections import OrderedDict
from dataclasses import dataclass, field
from typing import NamedTuple

from nokv.gateways.etcd import errors
from nokv.gateways.etcd.core.keyspace import OPEN_END

ROOT = "root"
READ, WRITE, READ_WRITE = 0, 1, 2  # the kinds of permission, numbered as in etcd's protocol
TOKEN_IDLE_S = 300.0
TOKENS_MAX = 100_000
"""Maximum number of tokens. Beyond it, the least recently used token is dropped."""


class Permission(NamedTuple):
    key: bytes
    range_end: bytes
    kind: int


@dataclass(slots=True)
class User:
    """A user. `password` is a bcrypt hash, or empty for a user who authenticates only with a certificate."""

    password: str
    roles: list[str] = field(default_factory=list)


@dataclass(slots=True)
class Accounts:
    """All users and roles. A role's permissions are sorted by key. A method that raises changes nothing."""

    enabled: bool = False
    revision: int = 1
    users: dict[str, User] = field(default_factory=dict)
    roles: dict[str, list[Permission]] = field(default_factory=dict)

    # -- permission checks ---------------------------------------------------------------------------------------------
    def is_admin(self, name: str) -> bool:
        """Return True if the user has the role `root`. While authentication is disabled, every caller counts as
        such."""
        return not self.enabled or (name in self.users and ROOT in self.users[name].roles)

    def check_admin(self, name: str) -> None:
        if not self.is_admin(name):
            raise errors.PERMISSION_DENIED() if name else errors.USER_EMPTY()

    def check_known(self, name: str) -> None:
        """Raise if authentication is enabled and there is no such user."""
        if self.enabled and name not in self.users:
            raise errors.PERMISSION_DENIED() if name else errors.USER_EMPTY()

    def check(self, name: str, kind: int, key: bytes, end: bytes = b"") -> None:
        """Raise unless the user's permissions of this `kind` together cover the whole range."""
        if self.is_admin(name):
            return
        roles = self.users[name].roles if name in self.users else ()
        granted = [permission for role in roles for permission in self.roles.get(role, ())]

        # Go through the permissions in key order, and extend the covered part until it includes the range.
        covered = key  # every key of the range before this one is covered
        for start, range_end, _ in sorted(each for each in granted if each.kind in (kind, READ_WRITE)):
            if start > covered:  # This gap is not covered, because all later permissions begin later still.
                break
            covered = max(covered, range_end or start + b"\0")
            # A permission with OPEN_END covers all the rest, and nothing else covers a range with OPEN_END. For any
            # other range, the covered part must include its first key and reach its end.
            if range_end == OPEN_END or (end != OPEN_END and covered > key and covered >= end):
                return
        raise errors.PERMISSION_DENIED() if name else errors.USER_EMPTY()

    def user(self, name: str) -> User:
        """Return a user, or raise etcd's error. Some callers only want that error."""
        if name not in self.users:
            raise errors.USER_NOT_FOUND()
        return self.users[name]

    def role(self, name: str) -> list[Permission]:
        """Return the permissions of a role, or raise etcd's error."""
        if name not in self.roles:
            raise errors.ROLE_NOT_FOUND()
        return self.roles[name]

    # -- changes ------------------------------------------------------------------------------------------------------
    def enable(self) -> None:
        if ROOT not in self.users:
            raise errors.NO_ROOT_USER()
        if ROOT not in self.users[ROOT].roles:
            raise errors.NO_ROOT_ROLE()
        self.enabled = True

    def disable(self) -> None:
        self.enabled = False

    def add_user(self, name: str, password: str) -> None:
        if not name:
            raise errors.USER_EMPTY()
        if name in self.users:
            raise errors.USER_EXISTS()
        self.users[name] = User(password)

    def delete_user(self, name: str) -> None:
        self._keep_root(name)
        self.user(name)  # raises if there is none
        del self.users[name]

    def set_password(self, name: str, password: str) -> None:
        user = self.user(name)
        if not user.password:  # a user who was added without a password cannot get one
            raise errors.INVALID_AUTH_CHANGE()
        user.password = password

    def grant_role(self, name: str, role: str) -> None:
        user = self.user(name)
        if role != ROOT:  # As in etcd, this role can be granted without having been added.
            self.role(role)
        user.roles = sorted({*user.roles, role})

    def revoke_role(self, name: str, role: str) -> None:
        if name == ROOT:
            self._keep_root(role)
        if role not in self.user(name).roles:
            raise errors.ROLE_NOT_GRANTED()
        self.users[name].roles.remove(role)

    def add_role(self, name: str) -> None:
        if not name:
            raise errors.ROLE_EMPTY()
        if name in self.roles:
            raise errors.ROLE_EXISTS()
        self.roles[name] = []

    def delete_role(self, name: str) -> None:
        self._keep_root(name)
        self.role(name)  # raises if there is none
        del self.roles[name]
        for user in self.users.values():
            user.roles = [role for role in user.roles if role != name]

    def grant_permission(self, name: str, key: bytes, end: bytes, kind: int) -> None:
        self.roles[name] = sorted([*self._other_permissions(name, key, end), Permission(key, end, kind)])

    def revoke_permission(self, name: str, key: bytes, end: bytes) -> None:
        others = self._other_permissions(name, key, end)
        if len(others) == len(self.roles[name]):
            raise errors.PERMISSION_NOT_GRANTED()
        self.roles[name] = others

    def _other_permissions(self, role: str, key: bytes, end: bytes) -> list[Permission]:
        """Return the role's permissions, except the one for exactly this range."""
        return [permission for permission in self.role(role) if (permission.key, permission.range_end) != (key, end)]

    def _keep_root(self, name: str) -> None:
        """Refuse to remove the user or the role `root` while authentication is enabled."""
        if self.enabled and name == ROOT:
            raise errors.INVALID_AUTH_CHANGE()


class Tokens:
    """The digests of the tokens that this member accepts. They exist only in memory, and expire when unused."""

    def __init__(self) -> None:
        self._users: OrderedDict[bytes, tuple[str, float]] = OrderedDict()  # each token's user and last use

    def add(self, digest: bytes, name: str, now_s: float) -> None:
        self._users[digest] = name, now_s
        while len(self._users) > TOKENS_MAX:
            self._users.popitem(last=False)

    def use(self, digest: bytes, now_s: float, idle_s: float = TOKEN_IDLE_S) -> str | None:
        """Return the token's user and restart its idle timer, or return None if it is unknown or expired."""
        name, used_s = self._users.pop(digest, (None, 0.0))
        if name is None or used_s + idle_s < now_s:
            return None
        self._users[digest] = name, now_s
        return name

    def revoke(self, name: str) -> None:
        """Drop all tokens of the user `name`."""
        self._users = OrderedDict(
            (digest, (user, used_s)) for digest, (user, used_s) in self._users.items() if user != name
        )
