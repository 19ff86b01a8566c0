"""JSON Web Tokens with etcd's claims: the user, the revision of the accounts, and the end of the token's life."""

import time
from functools import lru_cache
from typing import Any

from nokv.errors import UsageError
from nokv.rpc.http2.status import RpcError, StatusCode

CACHED_TOKENS_MAX = 4096
# As in etcd, the audience, the subject and the id that another issuer adds are ignored.
_CHECKS: Any = {"require": ["exp"], "verify_aud": False, "verify_sub": False, "verify_jti": False}


class WebTokens:
    """Signs and verifies tokens. The keys are PEM, or the secret of an HMAC. Without `private_key` it only verifies."""

    def __init__(self, method: str, private_key: bytes, public_key: bytes, ttl_s: float) -> None:
        try:
            import jwt
        except ModuleNotFoundError:
            raise UsageError("JWT tokens need the package PyJWT", hint="pip install 'PyJWT[crypto]'") from None
        self._jwt = jwt
        self._method = method
        self._ttl_s = ttl_s
        self._claims = lru_cache(CACHED_TOKENS_MAX)(self._verified_claims)

        # Check the options. An HMAC (HS256 and so on) needs its secret, but other methods can do with a public key.
        algorithm: Any = jwt.algorithms.get_default_algorithms().get(method)
        if algorithm is None or method == "none":
            raise UsageError(f"--auth-token: the sign-method {method!r} is unknown", hint="such as RS256 or HS256")
        is_secret = method.startswith("HS")
        if not (private_key or (public_key and not is_secret)):
            raise UsageError("--auth-token names no key", hint="add priv-key=FILE")

        # Load the keys, and check with a trial token that they belong together. An HMAC has one key for both uses.
        try:
            signing: Any = algorithm.prepare_key(private_key) if private_key else None
            verifying = signing
            if not is_secret:
                verifying = algorithm.prepare_key(public_key) if public_key else signing.public_key()

            def bound(key: object) -> Any:
                """PyJWT 3 takes only a key that is bound to its algorithm."""
                return jwt.PyJWK(algorithm.to_jwk(key, as_dict=True), method)

            self._private_key = bound(signing) if private_key else None
            self._public_key = bound(verifying)
            if private_key and self.user(self.issue("root", revision=1), revision=1) is None:
                raise UsageError("--auth-token: pub-key does not belong to priv-key")
        except (jwt.PyJWTError, ValueError, TypeError, AttributeError) as error:
            raise UsageError(f"--auth-token: the keys do not suit {method}: {error}") from None

    def issue(self, user: str, revision: int) -> str:
        """Return a signed token for `user`. `revision` is the current revision of the users and roles."""
        if self._private_key is None:
            raise RpcError(StatusCode.FAILED_PRECONDITION, "auth: JWT token provider has only a public key")
        expiry_s = int(time.time() + self._ttl_s) + 1  # rounded up, so that the token lasts for its whole TTL
        claims = {"username": user, "revision": revision, "exp": expiry_s}
        return self._jwt.encode(claims, self._private_key, self._method)

    def user(self, token: str, revision: int | None) -> str | None:
        """Return the token's user, or None if it is invalid or expired.

        Unless `revision` is None, the token is also refused if it states a lower revision of the accounts. Another
        issuer with the same key cannot know that revision, and states a high one."""
        claims = self._claims(token)
        name = claims.get("username")
        stated = claims.get("revision")
        is_current = revision is None or (type(stated) in (int, float) and claims["revision"] >= revision)
        return name if isinstance(name, str) and is_current and time.time() < claims["exp"] else None

    def _verified_claims(self, token: str) -> dict[str, Any]:
        """Return the claims of a token, or none if it is invalid. They are cached, so `user` checks the time again."""
        try:
            claims = self._jwt.decode(token, self._public_key, [self._method], options=_CHECKS)
        except self._jwt.InvalidTokenError:
            return {}
        return claims | {"exp": int(claims["exp"])}
