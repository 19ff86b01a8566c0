"""The replicated state machine, which turns committed proposals into responses and changed rows.

Every member must reach the same state and the same outcomes from the same entries. So a command checks permissions and
alarms again here, against the replicated state, and its error is an outcome like any other.

A *proposal* is the batch of commands in one Raft entry. The *roster* is the replicated list of members and alarms. A
method that returns `Steps` is a generator that can be paused. Each `yield` gives the cost of the work since the last
one, in units of about one key (`steps.py`).
"""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from itertools import chain
from typing import Any

from nokv._ext.cluster.etcdwire import number
from nokv._ext.sst.residency import NotInMemory
from nokv.cluster.raft.types import ConfState
from nokv.gateways.etcd import errors
from nokv.gateways.etcd.core.auth import READ, WRITE, Accounts, Tokens
from nokv.gateways.etcd.core.checks import DELETE, PUT, RANGE, walk
from nokv.gateways.etcd.core.commands import Op, Proposal, decode, encode
from nokv.gateways.etcd.core.keyspace import Keyspace
from nokv.gateways.etcd.core.kv import KeyValues
from nokv.gateways.etcd.core.leases import Leases
from nokv.gateways.etcd.core.members import CORRUPT, NO_SPACE, Member, Roster
from nokv.gateways.etcd.core.rows import Rows, Source
from nokv.gateways.etcd.core.steps import NEEDS_DISK, Steps, complete
from nokv.rpc.http2.status import RpcError

APPLIED_ROW, _ROSTER_ROW, _ACCOUNTS_ROW = b"mapplied", b"mroster", b"maccounts"

Outcome = tuple[int, bytes] | RpcError
"""The revision after a command and its response without the header, or the command's error."""

Parsers = Mapping[Op, Callable[[bytes], Any]]
"""The parsers of the commands that carry a protobuf message."""

_Changes = dict[Op, tuple[Callable[..., None], Any]]  # a method, and the types of its arguments
_ROSTER_CHANGES: _Changes = {
    Op.FOUND: (Roster.found, tuple[int, dict[int, str]]),
    Op.PUBLISH: (Roster.publish, tuple[int, Member]),
    Op.JOIN: (Roster.join, tuple[int, int, str, str]),
    Op.ADD_MEMBER: (Roster.add, tuple[str, bool]),
    Op.REMOVE_MEMBER: (Roster.remove, tuple[int]),
    Op.MOVE_MEMBER: (Roster.move, tuple[int, str]),
    Op.PROMOTE_MEMBER: (Roster.promote, tuple[int]),
    Op.ALARM: (Roster.set_alarm, tuple[int, int, bool]),
}
_ACCOUNT_CHANGES: _Changes = {
    Op.ENABLE_AUTH: (Accounts.enable, tuple[()]),
    Op.DISABLE_AUTH: (Accounts.disable, tuple[()]),
    Op.ADD_USER: (Accounts.add_user, tuple[str, str]),
    Op.DELETE_USER: (Accounts.delete_user, tuple[str]),
    Op.SET_PASSWORD: (Accounts.set_password, tuple[str, str]),
    Op.GRANT_ROLE: (Accounts.grant_role, tuple[str, str]),
    Op.REVOKE_ROLE: (Accounts.revoke_role, tuple[str, str]),
    Op.ADD_ROLE: (Accounts.add_role, tuple[str]),
    Op.DELETE_ROLE: (Accounts.delete_role, tuple[str]),
    Op.GRANT_PERMISSION: (Accounts.grant_permission, tuple[str, bytes, bytes, int]),
    Op.REVOKE_PERMISSION: (Accounts.revoke_permission, tuple[str, bytes, bytes]),
}
_LEASE_CHANGES = frozenset({Op.GRANT, Op.REVOKE, Op.RENEW, Op.EXPIRE})
_PUT, _TXN = Op.PUT, Op.TXN  # A module global is faster to look up than an enum member.
_LEASE_ID_FIELD, _TTL_FIELD = 2, 3  # of the responses to a grant and to a renewal


@dataclass(slots=True)
class Applied:
    """The position up to which the log is applied. `sequences` has each session's last proposal in this term."""

    index: int = 0
    term: int = 0
    membership: ConfState = field(default_factory=ConfState)
    sequences: dict[int, int] = field(default_factory=dict)


class Machine:
    """The replicated state of one member. Its changes gather in `rows` until the owner takes and writes them."""

    def __init__(self, source: Source, parsers: Parsers) -> None:
        self.rows = rows = Rows(source)
        self.applied_row = rows.get(APPLIED_ROW) or encode(Applied())
        """The encoded `applied` as of the last `take_rows`."""
        self.applied = decode(self.applied_row, Applied)
        self.roster = decode(row, Roster) if (row := rows.get(_ROSTER_ROW)) else Roster()
        self.accounts = decode(row, Accounts) if (row := rows.get(_ACCOUNTS_ROW)) else Accounts()
        self.keyspace = Keyspace(rows)
        self.leases = Leases(self.keyspace)
        self.kv = KeyValues(self.keyspace, self.leases.live)
        self.tokens = Tokens()
        self.counts: Counter[Op] = Counter()
        """The number of successful commands of each kind since this machine was created."""
        self.needs_disk = False
        """True while a paused command has to go on where it may wait for the disk. It pauses again at its end."""
        self._parsers = parsers

    def take_rows(self) -> dict[bytes, bytes | None]:
        """Return the changed rows. The caller must write them to the source as one batch before the next call."""
        self.keyspace.save()
        self.applied_row = self.rows.pending[APPLIED_ROW] = encode(self.applied)
        return self.rows.take()

    def save_roster(self) -> None:
        self.rows.pending[_ROSTER_ROW] = encode(self.roster)

    def save_accounts(self) -> None:
        self.rows.pending[_ACCOUNTS_ROW] = encode(self.accounts)

    def advance(self, index: int, term: int) -> None:
        """Move the applied position to the entry that is about to be applied."""
        applied = self.applied
        if term != applied.term:  # A proposal counts only in its own term, so the earlier sequences are not needed.
            applied.sequences.clear()
            self.leases.end_term()
        applied.index = index
        applied.term = term

    def apply(self, proposal: Proposal, *, answers: bool) -> list[Outcome] | None:
        """Apply a proposal and return the outcome of each command, or None if it is a duplicate or stale.

        If `answers` is false, the responses may be empty.
        """
        return complete(self.apply_in_steps(proposal, answers=answers))

    def apply_in_steps(self, proposal: Proposal, *, answers: bool) -> Steps[list[Outcome] | None]:
        """Like `apply`, but pausable. The machine's keys must not be read while it is paused."""
        applied, keyspace = self.applied, self.keyspace
        # A proposal counts only in the term for which it was made, and only once.
        if proposal.term != applied.term or proposal.sequence <= applied.sequences.get(proposal.session, 0):
            return None
        applied.sequences[proposal.session] = proposal.sequence

        # A command that needs the disk gets no outcome, so the loop comes back to it.
        outcomes: list[Outcome] = []
        while len(outcomes) < len(proposal.commands):
            done = len(outcomes)
            op, user, data = proposal.commands[done]
            # These totals are needed to roll the command back.
            key_count, size_bytes = keyspace.key_count, keyspace.size_bytes
            try:
                if op is _PUT:
                    body = self.kv.put(self._checked(op, user, data))
                elif op <= _TXN:  # DELETE or TXN
                    run = self.kv.txn if op is _TXN else self.kv.delete
                    body = b"".join((yield from run(self._checked(op, user, data), answers=answers)))
                elif op in _LEASE_CHANGES:
                    body = yield from self._change_lease(op, user, *decode(data, tuple[int, int]))
                else:
                    body = self._manage(op, user, data)
            except RpcError as error:
                outcomes.append(error.with_traceback(None))
            except NotInMemory:  # A read would wait for the disk. The command is rolled back, and runs again.
                self.needs_disk = True
                yield NEEDS_DISK
                yield from keyspace.abandon(key_count, size_bytes)
            else:
                changes = keyspace.changes
                keyspace.finish()
                self.counts[op] += 1
                outcomes.append((keyspace.revision, body))
                if changes > 1:  # An entry has a bounded number of commands, so single changes need no pause.
                    yield changes
            if self.needs_disk and len(outcomes) > done:  # It has finished on a thread, so return to the event loop.
                self.needs_disk = False
                yield NEEDS_DISK
        return outcomes

    # -- keys ---------------------------------------------------------------------------------------------------------
    @property
    def guarded(self) -> bool:
        """True if authentication or an alarm is active, so that `check` may reject a request."""
        return self.accounts.enabled or bool(self.roster.alarms)

    def check(self, user: str, operations: Iterable[tuple[str, Any]]) -> None:
        """Raise if an alarm or the user's permissions forbid any of the operations."""
        for kind, request in operations:
            self._check_alarms(grows=kind == PUT)
            end = b"" if kind == PUT else request.range_end
            if kind != RANGE:
                self.accounts.check(user, WRITE, request.key, end)
            if kind == RANGE or request.prev_kv:
                self.accounts.check(user, READ, request.key, end)
            if kind == PUT and request.lease:
                self.check_lease(user, WRITE, request.lease)

    def check_lease(self, user: str, kind: int, lease_id: int) -> None:
        """Raise unless the user has the permission `kind` for every key of the lease."""
        if not self.accounts.is_admin(user):
            for key in chain.from_iterable(self.keyspace.attached(lease_id)):
                self.accounts.check(user, kind, key)

    def _check_alarms(self, *, grows: bool) -> None:
        if self.roster.has_alarm(CORRUPT):
            raise errors.CORRUPT()
        if grows and self.roster.has_alarm(NO_SPACE):
            raise errors.NO_SPACE()

    def _checked(self, op: Op, user: str, data: bytes) -> Any:
        """Parse the request of a write, and raise its error if the user or an alarm forbids it."""
        request = self._parsers[op](data)
        if self.guarded:
            self.check(user, walk(request) if op is _TXN else [(PUT if op is _PUT else DELETE, request)])
        return request

    # -- other commands ------------------------------------------------------------------------------------------------
    def _manage(self, op: Op, user: str, data: bytes) -> bytes:
        """Apply a command that changes the roster, the accounts or the tokens, or that compacts. Return no response."""
        if op in _ROSTER_CHANGES:
            change, types = _ROSTER_CHANGES[op]
            change(self.roster, *decode(data, types))
            self.save_roster()
        elif op in _ACCOUNT_CHANGES:
            self._change_accounts(op, user, data)
        elif op is Op.AUTHENTICATE:
            self._authenticate(user, *decode(data, tuple[str, bytes]))
        else:  # COMPACT
            self._check_alarms(grows=False)
            self.keyspace.compact(*decode(data, tuple[int]))
        return b""

    def _change_lease(self, op: Op, user: str, lease_id: int, argument: int) -> Steps[bytes]:
        """Apply a command on a lease. `argument` is a grant's time to live, or the renewal that an expiry names."""
        leases, index = self.leases, self.applied.index
        if op is Op.RENEW:
            return number(_LEASE_ID_FIELD, lease_id) + number(_TTL_FIELD, leases.renew(lease_id, index))
        self._check_alarms(grows=op is Op.GRANT)
        if op is Op.GRANT:
            return number(_LEASE_ID_FIELD, lease_id) + number(_TTL_FIELD, leases.grant(lease_id, argument, index))
        if op is Op.REVOKE:
            self.check_lease(user, WRITE, lease_id)
            yield from leases.revoke(lease_id)
        else:  # EXPIRE
            yield from leases.expire(lease_id, argument)
        return b""

    def _change_accounts(self, op: Op, user: str, data: bytes) -> None:
        self.accounts.check_admin(user)
        change, types = _ACCOUNT_CHANGES[op]
        given = decode(data, types)
        change(self.accounts, *given)
        if op is not Op.ENABLE_AUTH:  # As in etcd, only this change keeps the revision of the accounts.
            self.accounts.revision += 1
        self.save_accounts()
        if op in (Op.DELETE_USER, Op.SET_PASSWORD):
            name = given[0]  # Both commands begin with the user's name.
            self.tokens.revoke(name)
        elif op is Op.DISABLE_AUTH:
            self.tokens = Tokens()

    def _authenticate(self, name: str, password: str, digest: bytes) -> None:
        """Register a token. `password` is the hash that the proposer verified, and it must still be current."""
        if not self.accounts.enabled:
            raise errors.AUTH_NOT_ENABLED()
        if name not in self.accounts.users or self.accounts.users[name].password != password:
            raise errors.AUTH_FAILED()
        self.tokens.add(digest, name, self.leases.now_s)
