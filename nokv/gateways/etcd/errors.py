"""etcd's status codes and error messages. Clients compare the messages, so they must not change.

Pure: it does no IO. Each name is a factory for a new error, as in `raise errors.COMPACTED()`.
"""

from collections.abc import Callable
from functools import partial

from nokv.rpc.http2.status import RpcError, StatusCode

KEY_BYTES_MAX = 65_000
"""Maximum key length. A key plus its row prefix and suffix must fit into a key of the engine."""


def _error(code: StatusCode, text: str) -> Callable[[], RpcError]:
    return partial(RpcError, code, f"etcdserver: {text}")


_invalid = partial(_error, StatusCode.INVALID_ARGUMENT)
_refused = partial(_error, StatusCode.FAILED_PRECONDITION)
_unavailable = partial(_error, StatusCode.UNAVAILABLE)

EMPTY_KEY = _invalid("key is not provided")
KEY_TOO_LONG = _invalid(f"key is longer than {KEY_BYTES_MAX} bytes")
KEY_NOT_FOUND = _invalid("key not found")
VALUE_PROVIDED = _invalid("value is provided")
LEASE_PROVIDED = _invalid("lease is provided")
TOO_MANY_OPS = _invalid("too many operations in txn request")
DUPLICATE_KEY = _invalid("duplicate key given in txn request")
INVALID_SORT = _invalid("invalid sort option")
INVALID_COMPARE = _invalid("invalid compare result or target")
INVALID_ALARM = _invalid("invalid alarm action or type")
TOO_LARGE = _invalid("request is too large")
COMPACTED = _error(StatusCode.OUT_OF_RANGE, "mvcc: required revision has been compacted")
FUTURE_REVISION = _error(StatusCode.OUT_OF_RANGE, "mvcc: required revision is a future revision")
NO_SPACE = _error(StatusCode.RESOURCE_EXHAUSTED, "mvcc: database space exceeded")
TOO_MANY_REQUESTS = _error(StatusCode.RESOURCE_EXHAUSTED, "too many requests")
CORRUPT = _error(StatusCode.DATA_LOSS, "corrupt cluster")

LEASE_NOT_FOUND = _error(StatusCode.NOT_FOUND, "requested lease not found")
LEASE_EXISTS = _refused("lease already exists")
LEASE_TTL_TOO_LARGE = _error(StatusCode.OUT_OF_RANGE, "too large lease TTL")

MEMBER_NOT_FOUND = _error(StatusCode.NOT_FOUND, "member not found")
PEER_URL_EXISTS = _refused("Peer URLs already exists")
BAD_URLS = _invalid("given member URLs are invalid")
NOT_ENOUGH_STARTED = _refused("re-configuration failed due to not enough started members")
NOT_LEARNER = _refused("can only promote a learner member")
LEARNER_NOT_READY = _refused("can only promote a learner member which is in sync with leader")
TOO_MANY_LEARNERS = _refused("too many learner members in cluster")
NOT_FOR_LEARNER = _unavailable("rpc not supported for learner")
BAD_TRANSFEREE = _refused("bad leader transferee")
NOT_LEADER = _refused("not leader")
UNHEALTHY = _unavailable("unhealthy cluster")
NO_LEADER = _unavailable("no leader")
LEADER_CHANGED = _unavailable("leader changed")
TIMEOUT = _unavailable("request timed out")
STOPPED = _unavailable("server stopped")

NO_ROOT_USER = _refused("root user does not exist")
NO_ROOT_ROLE = _refused("root user does not have root role")
USER_EXISTS = _refused("user name already exists")
USER_EMPTY = _invalid("user name is empty")
USER_NOT_FOUND = _refused("user name not found")
ROLE_EXISTS = _refused("role name already exists")
ROLE_EMPTY = _invalid("role name is empty")
ROLE_NOT_FOUND = _refused("role name not found")
ROLE_NOT_GRANTED = _refused("role is not granted to the user")
PERMISSION_NOT_GIVEN = _invalid("permission not given")
PERMISSION_NOT_GRANTED = _refused("permission is not granted to the role")
PERMISSION_DENIED = _error(StatusCode.PERMISSION_DENIED, "permission denied")
AUTH_FAILED = _invalid("authentication failed, invalid user ID or password")
AUTH_NOT_ENABLED = _refused("authentication is not enabled")
INVALID_TOKEN = _error(StatusCode.UNAUTHENTICATED, "invalid auth token")
INVALID_AUTH_CHANGE = _invalid("invalid auth management")
