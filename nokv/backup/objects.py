"""A backup repository in S3, Google Cloud Storage or Azure Blob Storage, through obstore."""

import errno
import mmap
import os
import re
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from datetime import timedelta
from functools import partial
from typing import Any
from urllib.parse import parse_qsl, unquote, urlsplit

from nokv.backup.aws import Settings, s3_settings
from nokv.backup.azure import azure_settings
from nokv.backup.background import has_ended, in_background
from nokv.backup.storage import CHANGES, PIECE_BYTES, Archived, Stored, identity_of
from nokv.env.ports import Buffer
from nokv.errors import Corruption, Forked, NoKVError, NotAllowed, NotFound, NotTrusted, Unavailable, UsageError

URL_OPTIONS = {"s3": ("endpoint", "region", "profile"), "gs": (), "az": ("endpoint", "account_name")}
TIMEOUTS_S = (20.0, 60.0, 300.0)  # a request that times out is repeated with the next one, because the link may be slow
PAUSES_S = (1.0, 2.0, 4.0, 8.0)  # between the attempts after other failures
QUICK_RETRIES = 2  # obstore's own, within one of our attempts
START_TIMEOUT_S = 2 * TIMEOUTS_S[0]  # obstore is stuck if the first request of a process has not ended by then
PAGE_OBJECTS = 1000  # in one answer to a listing
LARGE_BYTES = 1 << 20  # a larger request begins with the timeout that the last such request has needed
CHUNK_BYTES = 64 << 10
TIMEOUT_BYTES = 32 << 20  # a larger request gets a multiple of the timeout
# The URL of a server. The groups are the host or the IPv6 address, the port with its colon, and the path.
_ENDPOINT = re.compile(r"https?://([A-Za-z0-9._-]+|\[[0-9A-Fa-f:.]+\])(:[0-9]{1,5})?(/[\w./~-]*)?", re.ASCII)
_FORK_HINT = "obstore's threads do not survive a fork: start workers with spawn, or use no bucket before the fork"
_CONCURRENT_REQUESTS = ("OperationAborted", "ConditionalRequestConflict")  # the passing kinds of the status 409
_HINTS = {
    "InvalidAccessKeyId": "check the access key's id",
    "SignatureDoesNotMatch": "check the secret access key",
    "ExpiredToken": "renew the credentials",
    "RequestTimeTooSkewed": "set this machine's clock",
    "AuthorizationHeaderMalformed": "name the bucket's region with ?region=",
}

_runtime_pid = 0  # the process in which obstore has started its threads
_runtime_works = threading.Event()  # a request has ended in that process


def parse_url(url: str) -> tuple[str, dict[str, str]]:
    """Return the URL without its query, and the options in the query. Errors never repeat a secret from the URL."""
    try:
        parts = urlsplit(url)
    except ValueError:
        raise UsageError("the URL of the backup repository is malformed") from None
    if parts.scheme not in URL_OPTIONS or not parts.netloc:
        hint = "use a folder, s3://BUCKET/PATH, gs://BUCKET/PATH or az://CONTAINER/PATH; ./NAME is always a folder"
        raise UsageError(f"backups cannot be kept at this {parts.scheme}: URL", hint=hint)
    if "@" in parts.netloc or ":" in parts.netloc or parts.fragment:
        raise UsageError("the URL must name a bucket and a path only", hint="credentials come from the environment")
    options, known = dict(parse_qsl(parts.query, keep_blank_values=True)), URL_OPTIONS[parts.scheme]
    if unknown := sorted(options.keys() - set(known)):
        raise UsageError(f"unknown option {unknown[0]!r} in the URL", hint=f"known: {', '.join(known) or 'none'}")
    return f"{parts.scheme}://{parts.netloc}{parts.path.rstrip('/')}", options


class ObjectStorage:
    """A bucket. `options` are obstore's configuration keys, such as `access_key_id`. The bucket's policy decides who
    may read. Every request is safe to repeat, and is repeated after a timeout, a lost connection or a 5xx answer."""

    def __init__(self, url: str, options: Mapping[str, str] | None = None) -> None:
        self.name, given = parse_url(url)
        try:
            import obstore.store
        except ImportError:
            raise UsageError(f"{self.name} needs the package obstore", hint="pip install obstore") from None

        # 1. Collect the settings of this kind of bucket.
        given |= options or {}
        if self.name.startswith("s3:"):
            settings = s3_settings(given)
        elif self.name.startswith("az:"):
            settings = azure_settings(given, os.environ)
        else:
            settings = Settings(dict(given), given.get("endpoint", ""))
        if settings.endpoint and not _is_endpoint(settings.endpoint):
            shown = re.sub(r"[^/]*@", "", settings.endpoint)  # without a user and a password
            raise UsageError(
                f"the endpoint {shown!r} is not a URL of a server", hint="write https://HOST or http://HOST:PORT"
            )
        account = settings.config.get("account_name", "")  # the names of Azure's containers are unique only within one
        self.identity = identity_of(f"{settings.endpoint.rstrip('/')} {account}{self.name}")
        self._settings = settings

        # 2. Prepare the clients. obstore fixes the timeout of a client, so there is one for each timeout.
        self._new_store: Callable[..., Any] = partial(obstore.store.from_url, self.name)
        if (parts := urlsplit(self.name)).scheme == "s3":  # `from_url` refuses the key aws_endpoint_url_s3
            self._new_store = partial(
                obstore.store.S3Store, parts.netloc, prefix=unquote(parts.path).strip("/") or None
            )
        self._stores: dict[float, Any] = {}
        self._large_level = 0  # the index of the timeout that large requests have needed
        self._store(TIMEOUTS_S[0])  # a bad setting raises now

    def list(self, folder: str = "") -> Iterator[Stored]:
        """Yield the objects in one folder, or all except those in CHANGES, which `backup follow` writes."""

        def pages(store: Any) -> Iterator[Stored]:
            previous, is_sorted = "", True
            for page in store.list(folder or None, chunk_size=PAGE_OBJECTS):
                _runtime_works.set()
                for meta in page:
                    if folder or not meta["path"].startswith(f"{CHANGES}/"):
                        yield Stored(meta["path"], meta["size"], int(meta["last_modified"].timestamp() * 1000))
                    is_sorted = is_sorted and previous <= meta["path"]
                    previous = meta["path"]
                # CHANGES comes last, so its further pages are not fetched. That does not hold for a bucket that lists
                # in no order, as S3's directory buckets do.
                if not folder and is_sorted and previous.startswith(f"{CHANGES}/") and len(page) == PAGE_OBJECTS:
                    return

        try:
            return iter(self._call(folder, lambda store: [*pages(store)]))
        except FileNotFoundError:
            raise self._no_bucket() from None

    def read(self, path: str) -> Iterator[Buffer]:
        """Yield the content with one request per piece, so that little is repeated after a lost connection."""
        try:
            first, size, _ = self._get(path, offset=0, size=PIECE_BYTES)
        except _Empty:
            return
        yield first
        for start in range(len(first), size, PIECE_BYTES):
            piece, _, _ = self._get(path, start, min(PIECE_BYTES, size - start))
            yield piece
            del piece  # so that its memory can be freed before the next request

    def read_part(self, path: str, offset: int, size: int) -> bytes:
        piece, _, _ = self._get(path, offset, size)
        return bytes(piece)

    def etag(self, path: str) -> str | None:
        """Read one byte, because a HEAD also succeeds for an archived object."""
        try:
            _, size, etag = self._get(path, offset=0, size=1)
        except _Empty:
            return None
        return f"{etag}/{size}" if etag else None

    def write(self, path: str, data: Buffer, *, private: bool) -> None:
        """Send one request, which suffices for the largest value. A killed multipart upload would leave its parts
        behind, and MinIO does not replicate one that has checksums."""
        content = memoryview(data).toreadonly()
        try:
            self._call(path, lambda store: store.put(path, content, use_multipart=False), len(content))
        except FileNotFoundError:
            raise self._no_bucket() from None

    def delete(self, path: str) -> None:
        try:
            self._call(path, lambda store: store.delete(path))
        except FileNotFoundError:
            return

    def _no_bucket(self) -> NotFound:
        return NotFound(f"the bucket of {self.name} does not exist", hint="check its name and the endpoint")

    def _get(self, path: str, offset: int, size: int) -> tuple[memoryview, int, str]:
        """Return up to `size` bytes of an object, its whole size and its ETag."""

        def get(store: Any) -> tuple[memoryview, int, str]:
            answer = store.get(path, options={"range": (offset, offset + size)})
            about = answer.meta
            # malloc would keep a freed piece for each of obstore's threads, so it is collected in a mapping.
            piece = mmap.mmap(-1, size, mmap.MAP_PRIVATE)
            for chunk in answer.stream(CHUNK_BYTES):
                piece.write(chunk)
            return memoryview(piece)[: piece.tell()], about["size"], (about["e_tag"] or "").strip('"')

        return self._call(path, get, size)

    def _store(self, timeout_s: float) -> Any:
        """Return the client whose requests have this timeout."""
        global _runtime_pid
        _runtime_pid = _runtime_pid or os.getpid()
        if _runtime_pid != os.getpid():
            raise Forked(
                f"{self.name} cannot be used here, because the parent process has used a bucket", hint=_FORK_HINT
            )
        if timeout_s not in self._stores:
            settings, timeout = self._settings, timedelta(seconds=timeout_s)
            client = {**settings.client, "allow_http": settings.endpoint.startswith("http://"), "timeout": timeout}
            more: dict[str, Any] = {"client_options": client, "credential_provider": settings.credentials}
            more["retry_config"] = {"max_retries": QUICK_RETRIES, "retry_timeout": timeout / 2}
            try:
                self._stores[timeout_s] = self._new_store(**more, **settings.config)
            except NoKVError:
                raise
            except Exception as error:  # obstore has several classes for a bad setting
                raise UsageError(f"{self.name}: {_reason(str(error))}") from None
        return self._stores[timeout_s]

    def _call[T](self, path: str, request: Callable[[Any], T], size: int = 0) -> T:
        """Send a request until it is answered. It runs in another thread, because obstore ignores signals.

        `request` gets the client, and `size` is the number of bytes that it transfers."""

        def send(store: Any) -> T:
            if self._settings.credentials is not None:
                self._settings.credentials()  # obstore would turn the error of a failed login into one of its own.
            return request(store)

        where, pauses = f"{self.name}/{path}", list(PAUSES_S)
        level = self._large_level if size > LARGE_BYTES else 0  # an index into TIMEOUTS_S
        while True:
            # 1. Make one attempt, and wait for it.
            future = in_background(partial(send, self._store(TIMEOUTS_S[level] * (1 + size // TIMEOUT_BYTES))))
            if not has_ended(future, START_TIMEOUT_S) and not _runtime_works.is_set():
                raise Unavailable(f"{where}: obstore neither answers nor times out", hint=_FORK_HINT)
            has_ended(future)
            error = future.exception()
            _runtime_works.set()
            if error is None:
                self._large_level = level if size > LARGE_BYTES else self._large_level
                return future.result()

            # 2. Try again with a longer timeout, or after a pause, until those are used up.
            failure = _translate(error, where, self._settings.login_hint)
            if not isinstance(failure, _Transient):
                raise failure from None
            if failure.timed_out and level + 1 < len(TIMEOUTS_S):
                level += 1
            elif pauses and not failure.timed_out:
                time.sleep(pauses.pop(0))
            else:
                raise Unavailable(str(failure), hint=failure.hint) from None


class _Transient(Unavailable):
    """A request has failed in a way that another attempt may cure."""

    timed_out = False


class _Empty(Corruption):
    """An object ends before the range that was asked for begins."""


def _is_endpoint(text: str) -> bool:
    match = _ENDPOINT.fullmatch(text)
    if match is None:
        return False
    _host, port, _path = match.groups()
    return port is None or int(port.removeprefix(":")) < 1 << 16


def _translate(error: BaseException, where: str, login_hint: str = "") -> BaseException:
    """Return our error for one of obstore, whose classes and first lines do not show the cause."""
    text, kind = str(error), type(error).__name__
    if isinstance(error, NoKVError | MemoryError):
        return error
    if kind == "PanicException":
        return UsageError(f"{where}: no request can be made of these settings: {_reason(text)}")

    # The text of the error includes the HTTP status and the XML of the server's answer, if there was one.
    status = int(_captured(r"status code: ([0-9]{3})", text) or 0)
    code = _captured(r"<Code>(\w+)</Code>", text)
    message = _captured(r"<Message>([^<]{1,300})</Message>", text)
    said = f"{where}: " + (f"{code}: {message}".rstrip(": ") if code else _reason(text))

    # These failures would only happen again.
    if login_hint and re.search(r"token request|TokenRequest|oauth2", text):
        return NotAllowed(said, hint=login_hint)
    if isinstance(error, FileNotFoundError) or kind == "NotFoundError" or status == 404:
        return FileNotFoundError(errno.ENOENT, "no such bucket or object", where)
    if code in ("InvalidObjectState", "BlobArchived", "BlobBeingRehydrated"):
        return Archived(f"{where} is archived", hint="restore the backup's objects from the archive first")
    if status == 416:  # Range Not Satisfiable
        return _Empty(said)
    if status in (401, 403) or code in _HINTS or kind in ("PermissionDeniedError", "UnauthenticatedError"):
        return NotAllowed(said, hint=_HINTS.get(code, "check the credentials and their policy"))
    if (status == 409 or kind == "AlreadyExistsError") and code not in _CONCURRENT_REQUESTS:
        return NotAllowed(said, hint="the bucket does not let this object be replaced or deleted; check its policy")
    if match := re.search(r"InvalidCertificate\(\s*(?:Other\(\s*OtherError\(\s*)?(\w+)", text):
        hint = "AWS_CA_BUNDLE or SSL_CERT_FILE names the certificate of a private authority"
        return NotTrusted(f"{where}: the server's certificate is not trusted: {match[1]}", hint=hint)
    if "InvalidContentType" in text:
        return UsageError(f"{where}: the server does not speak TLS", hint="write the endpoint with http://")
    if "incorrectly configured region" in text:
        return UsageError(f"{where}: the bucket is in another region", hint="name it with ?region= or AWS_REGION")
    hint = "check the endpoint and the network, then run the same command again"
    # Of the redirects and the client errors, only a timeout (408) and throttling (429) are temporary.
    if 300 <= status < 500 and status not in (408, 429) and code != "RequestTimeout":
        return Unavailable(said, hint="check the endpoint, the bucket and its settings")

    # Anything else is worth another attempt. A timeout while connecting is not cured by a longer one.
    causes = re.findall(r'(?:message|error): "([^"]{1,200})"', text) if not status else []
    failure = _Transient(f"{said}: {causes[-1]}" if causes else said, hint=hint)
    failure.timed_out = not status and bool(re.search(r"kind: Timeout|TimedOut", text)) and "Connect" not in text
    return failure


def _captured(pattern: str, text: str) -> str:
    """Return the first group of the first match, or an empty string."""
    match = re.search(pattern, text)
    return match[1] if match else ""


def _reason(text: str) -> str:
    """Return the message of an obstore error as one short line, without the details for debugging."""
    message, _, _ = text.partition("\n\nDebug source")
    return " ".join(message.split())[:500]
