"""The Auth service.

Passwords are hashed and verified on a thread of the member that received the request. Neither passwords nor tokens are
ever written to the log.
"""

import asyncio
import re
import secrets
from functools import partial
from typing import Any

import bcrypt

from nokv.gateways.etcd import errors
from nokv.gateways.etcd.calls import Caller
from nokv.gateways.etcd.core.auth import READ, READ_WRITE, ROOT, Accounts, Permission
from nokv.gateways.etcd.core.commands import Op
from nokv.gateways.etcd.core.keyspace import OPEN_END
from nokv.gateways.etcd.services.gate import Gate, token_digest
from nokv.pb import etcd_pb2 as pb
from nokv.rpc.http2.status import RpcError, StatusCode
from nokv.rpc.roles import Role
from nokv.server.logins import RefusedLogins

PASSWORD_BYTES = 72
"""bcrypt uses only this many bytes of a password, as in etcd."""
HASHING_MAX = 64
"""Maximum number of passwords that are waiting to be hashed. Further requests are refused."""
_HASH = re.compile(r"\$2[aby]\$\d\d\$[./A-Za-z0-9]{53}")
"""A bcrypt hash: the version, the cost in two digits, and then the salt and the checksum in bcrypt's base 64."""
_CHANGES = {  # each method's command, and the request fields that are its arguments
    "AuthEnable": (Op.ENABLE_AUTH, ()),
    "AuthDisable": (Op.DISABLE_AUTH, ()),
    "UserDelete": (Op.DELETE_USER, ("name",)),
    "UserGrantRole": (Op.GRANT_ROLE, ("user", "role")),
    "UserRevokeRole": (Op.REVOKE_ROLE, ("name", "role")),
    "RoleAdd": (Op.ADD_ROLE, ("name",)),
    "RoleDelete": (Op.DELETE_ROLE, ("role",)),
    "RoleRevokePermission": (Op.REVOKE_PERMISSION, ("role", "key", "range_end")),
}


class AuthService:
    """Serves etcd's methods for users, roles and tokens. The *accounts* are the replicated users and roles."""

    def __init__(self, gate: Gate) -> None:
        self._gate = gate
        self._node = gate.node
        self._threads = asyncio.Semaphore(2)  # limits the passwords that are hashed at a time
        self._hashing = 0  # the passwords that are being hashed, or wait for that
        self._refused_logins = RefusedLogins()

    def register(self) -> None:
        add = self._gate.add
        add(Role.ADMIN, **{name: partial(self._change, *change) for name, change in _CHANGES.items()})
        add(Role.ADMIN, UserAdd=self.add_user, UserChangePassword=self.set_password, RoleGrantPermission=self.grant)
        add(Role.READER, Authenticate=self.authenticate, AuthStatus=self.status)
        add(Role.READER, UserGet=self.user, UserList=self.users, RoleGet=self.role, RoleList=self.roles)

    # -- passwords ----------------------------------------------------------------------------------------------------
    async def _bcrypt(self, password: str, salt: bytes) -> str:
        """Hash a password on a thread. A stored hash also serves as `salt`, because it begins with its own."""
        if self._hashing >= HASHING_MAX:
            raise errors.TOO_MANY_REQUESTS()
        self._hashing += 1
        try:
            async with self._threads:
                return (await asyncio.to_thread(bcrypt.hashpw, password.encode()[:PASSWORD_BYTES], salt)).decode()
        finally:
            self._hashing -= 1

    async def _new_hash(self, request: pb.AuthUserAddRequest | pb.AuthUserChangePasswordRequest) -> str:
        """Return the hash of the request's password with a new salt."""
        if request.hashedPassword:
            raise RpcError(StatusCode.UNIMPLEMENTED, "etcdserver: hashedPassword is not supported, send the password")
        return await self._bcrypt(request.password, bcrypt.gensalt(self._node.config.bcrypt_cost, prefix=b"2a"))

    async def authenticate(self, request: pb.AuthenticateRequest, caller: Caller) -> pb.AuthenticateResponse:
        """Verify a password, and return a new token."""
        await self._gate.ready(caller, learners=True)
        await self._node.barrier()
        accounts = self._node.machine.accounts
        if not accounts.enabled:
            raise errors.AUTH_NOT_ENABLED()

        # 1. Verify the password.
        stored = accounts.users[request.name].password if request.name in accounts.users else ""
        revision = accounts.revision  # of the password that is verified
        # An unknown user takes as long as a wrong password.
        salt = stored.encode() if _HASH.fullmatch(stored) else bcrypt.gensalt(self._node.config.bcrypt_cost)
        given = await self._bcrypt(request.password, salt)
        if not secrets.compare_digest(given.encode(), stored.encode()):
            self._refused_logins.wrong_password(caller.peer, request.name if request.name in accounts.users else None)
            raise errors.AUTH_FAILED()

        # 2. Issue the token. A JWT is only signed, but the digest of a simple token goes through the log.
        if (web_tokens := self._node.config.web_tokens) is not None:
            return pb.AuthenticateResponse(token=web_tokens.issue(request.name, revision))
        # The command names the verified hash, so that it fails if the password has been changed meanwhile.
        token = secrets.token_urlsafe(24)
        await self._node.command(Op.AUTHENTICATE, stored, token_digest(token), user=request.name)
        return pb.AuthenticateResponse(token=token)

    # -- changes: the state machine checks that the user is an admin --------------------------------------------------
    async def _change(self, op: Op, fields: tuple[str, ...], request: Any, caller: Caller) -> bytes:
        """Serve a method of `_CHANGES`: submit the command `op` with these `fields` of the request."""
        user = await self._gate.admit(caller, on_keys=False)
        return await self._node.command(op, *(getattr(request, name) for name in fields), user=user)

    async def add_user(self, request: pb.AuthUserAddRequest, caller: Caller) -> bytes:
        user = await self._gate.admit(caller, on_keys=False)
        password = "" if request.options.no_password else await self._new_hash(request)
        return await self._node.command(Op.ADD_USER, request.name, password, user=user)

    async def set_password(self, request: pb.AuthUserChangePasswordRequest, caller: Caller) -> bytes:
        user = await self._gate.admit(caller, on_keys=False)
        return await self._node.command(Op.SET_PASSWORD, request.name, await self._new_hash(request), user=user)

    async def grant(self, request: pb.AuthRoleGrantPermissionRequest, caller: Caller) -> bytes:
        user = await self._gate.admit(caller, on_keys=False)
        given = request.perm
        if not request.HasField("perm"):
            raise errors.PERMISSION_NOT_GIVEN()
        if not READ <= given.permType <= READ_WRITE:
            raise errors.INVALID_AUTH_CHANGE()
        permission = Permission(given.key, given.range_end, given.permType)
        return await self._node.command(Op.GRANT_PERMISSION, request.name, *permission, user=user)

    # -- reads --------------------------------------------------------------------------------------------------------
    async def _accounts(self, caller: Caller, *, user: str | None = None, role: str | None = None) -> Accounts:
        """Return the current accounts if the caller is an admin, is `user`, or has `role`, and otherwise raise."""
        name = await self._gate.admit(caller, on_keys=False)
        await self._node.barrier()
        accounts = self._node.machine.accounts
        if name not in accounts.users or not (name == user or role in accounts.users[name].roles):
            accounts.check_admin(name)
        return accounts

    async def status(self, request: pb.AuthStatusRequest, caller: Caller) -> pb.AuthStatusResponse:
        accounts = await self._accounts(caller)
        return pb.AuthStatusResponse(enabled=accounts.enabled, authRevision=accounts.revision)

    async def user(self, request: pb.AuthUserGetRequest, caller: Caller) -> pb.AuthUserGetResponse:
        accounts = await self._accounts(caller, user=request.name)
        return pb.AuthUserGetResponse(roles=accounts.user(request.name).roles)

    async def users(self, request: pb.AuthUserListRequest, caller: Caller) -> pb.AuthUserListResponse:
        return pb.AuthUserListResponse(users=sorted((await self._accounts(caller)).users))

    async def role(self, request: pb.AuthRoleGetRequest, caller: Caller) -> pb.AuthRoleGetResponse:
        granted = (await self._accounts(caller, role=request.role)).role(request.role)
        if request.role == ROOT:
            granted = [Permission(b"", OPEN_END, READ_WRITE)]
        return pb.AuthRoleGetResponse(perm=[{"key": k, "range_end": end, "permType": kind} for k, end, kind in granted])

    async def roles(self, request: pb.AuthRoleListRequest, caller: Caller) -> pb.AuthRoleListResponse:
        return pb.AuthRoleListResponse(roles=sorted((await self._accounts(caller)).roles))
