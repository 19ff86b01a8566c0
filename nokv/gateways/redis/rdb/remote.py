"""A running Redis: fetch the copy that it gives a new replica, or send it keys with RESTORE.

That copy is not a RESP reply, so client libraries cannot read it. The few other replies are lines and strings.
"""

import contextlib
import socket
import ssl
from collections.abc import Iterable, Iterator
from itertools import groupby, islice
from urllib.parse import parse_qsl, unquote, unquote_to_bytes, urlsplit

from nokv._ext.redis.replies import Output
from nokv.errors import NotTrusted, PreconditionFailed, Unavailable, UsageError
from nokv.gateways.redis.rdb.keys import Key
from nokv.gateways.redis.rdb.writer import restore_payload

LINE_BYTES_MAX = 1 << 16
SIZE_DIGITS_MAX = 18
INFO_SIZE_DIGITS_MAX = 7  # The reply to INFO is kept in memory, so it must be smaller than 10 MB.
PIECE_BYTES = 1 << 20
PIPELINE_MAX = 500
TLS_OPTIONS = frozenset({"ssl_ca_certs", "ssl_certfile", "ssl_keyfile"})
URL_HINT = "redis://[[USER]:PASSWORD@]HOST[:PORT], rediss://... for TLS, or unix:///PATH"


class Remote:
    """A connection to a Redis server. `with` connects and logs in. `name` is the address without the password.

    Raises UsageError for a bad address, Unavailable, NotTrusted, and PreconditionFailed if Redis refuses.
    """

    def __init__(self, url: str, password: bytes, timeout_s: float) -> None:
        try:
            self._url = parts = urlsplit(url)
            self._address = parts.hostname or "", parts.port or 6379
        except ValueError:
            raise UsageError("that is not a Redis address", hint=URL_HINT) from None
        is_unix = parts.scheme == "unix"
        names_server = parts.path if is_unix else (parts.scheme in ("redis", "rediss") and parts.hostname)
        if not names_server:
            raise UsageError("that is not a Redis address", hint=URL_HINT)
        if not is_unix and parts.path.strip("/"):
            raise UsageError("all databases are copied, and keep their numbers", hint="leave the /NUMBER out")
        self._options = dict(parse_qsl(parts.query))
        if self._options.keys() - (TLS_OPTIONS if parts.scheme == "rediss" else ()):
            raise UsageError("the address has an unknown option", hint=f"rediss:// takes {sorted(TLS_OPTIONS)}")

        _login, _, host_and_port = parts.netloc.rpartition("@")
        self.name = unquote(parts.path) if is_unix else host_and_port
        self._password = unquote_to_bytes(parts.password) if parts.password else password
        self._timeout_s = timeout_s
        self._output = Output()
        self._db = 0  # the database that the connection has selected

    def __enter__(self) -> Remote:
        with contextlib.ExitStack() as stack, self._typed_errors():
            self._socket = self._connect(stack)
            self._input = stack.enter_context(self._socket.makefile("rb"))
            if self._password:
                user = [unquote_to_bytes(self._url.username)] if self._url.username else []
                self._call(b"AUTH", *user, self._password)
            self._opened = stack.pop_all()
        return self

    def __exit__(self, *_error: object) -> None:
        self._opened.close()

    def _connect(self, stack: contextlib.ExitStack) -> socket.socket:
        """Open the kind of socket that the address names. `stack` closes it."""
        if self._url.scheme == "unix":
            plain = stack.enter_context(socket.socket(socket.AF_UNIX))
            plain.settimeout(self._timeout_s)
            plain.connect(self.name)
            return plain
        if self._url.scheme == "redis":
            return stack.enter_context(socket.create_connection(self._address, self._timeout_s))

        # The scheme is rediss://, which means TLS.
        host, _port = self._address
        try:
            context = ssl.create_default_context(cafile=self._options.get("ssl_ca_certs"))
            context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # It refuses an authority of `openssl req -x509`.
            if "ssl_certfile" in self._options:
                context.load_cert_chain(self._options["ssl_certfile"], self._options.get("ssl_keyfile"))
        except OSError as error:
            raise UsageError(f"a certificate that the address names cannot be read: {error}") from None
        plain = stack.enter_context(socket.create_connection(self._address, self._timeout_s))
        return stack.enter_context(context.wrap_socket(plain, server_hostname=host))

    @contextlib.contextmanager
    def _typed_errors(self) -> Iterator[None]:
        """Raise the errors of TLS as NotTrusted, and those of the socket as Unavailable."""
        try:
            yield
        except ssl.SSLError as error:
            hint = "name the certificates in the address: ?ssl_ca_certs=FILE&ssl_certfile=FILE&ssl_keyfile=FILE"
            raise NotTrusted(f"TLS with {self.name} failed: {error}", hint=hint) from None
        except OSError as error:
            hint = "check the address, whether it needs rediss://, and the log of that Redis"
            raise Unavailable(f"Redis at {self.name}: {error.strerror or error}", hint=hint) from None

    def _call(self, *words: bytes) -> bytes:
        """Send one command, and return the first line of its reply as `_line` does."""
        self._output.add(list(words))
        self._socket.sendall(self._output.take())
        return self._line(words[0].decode())

    def _line(self, what: str) -> bytes:
        """Return the next reply line without its type and its end. An error reply is raised as a refusal of `what`."""
        while (line := self._input.readline(LINE_BYTES_MAX)) == b"\n":  # Redis sends these while it makes the copy
            pass
        # The first byte is the type: + for a status, - for an error, $ for the size of a string, : for a number.
        if not line.endswith(b"\r\n") or line[:1] not in b"+-$:":
            raise ConnectionError("it does not answer as Redis does" if line else "it has closed the connection")
        if line[:1] != b"-":
            return line[1:-2]

        hint = "if it allows no replicas, import a backup file of it" if what == "SYNC" else ""
        if line.startswith((b"-NOAUTH", b"-WRONGPASS")):
            hint = "put its password into REDISCLI_AUTH, or into the address"
        text = line[1:-2]
        reason = repr(text[:300])[2:-1]  # with escapes for control characters, but without b'' around it
        raise PreconditionFailed(f"Redis at {self.name} refused {what}: {reason}", hint=hint)

    def _pieces(self, size: bytes, digits_max: int = SIZE_DIGITS_MAX) -> Iterator[bytes]:
        """Yield the string whose size the last line has announced."""
        if not size.isdigit() or len(size) > digits_max:
            raise ConnectionError("it does not answer as Redis does")
        left = int(size)
        while left:
            piece = self._piece(left)
            yield piece
            left -= len(piece)

    def _piece(self, most: int) -> bytes:
        """Return the next bytes that arrive: at least one, and not more than `most`."""
        if not (piece := self._input.read1(min(most, PIECE_BYTES))):
            raise ConnectionError("it has closed the connection in the middle of its answer")
        return piece

    def info(self) -> dict[str, str]:
        """Return the fields of INFO by their names."""
        with self._typed_errors():
            size = self._call(b"INFO")
            text = b"".join(self._pieces(size, INFO_SIZE_DIGITS_MAX)).decode("latin-1")
            self._input.read(len(b"\r\n"))
        return dict(line.split(":", 1) for line in text.splitlines() if ":" in line)

    def full_copy(self) -> Iterator[bytes]:
        """Yield the pieces of an RDB file with the server's current data. The connection is unusable afterwards."""
        with self._typed_errors():
            # Valkey sends hash fields that expire only to a replica that names a version which can read them.
            for wish in ((b"capa", b"eof"), (b"rdb-only", b"1"), (b"version", b"9.0.0")):
                with contextlib.suppress(PreconditionFailed):  # an older Redis does not know these options
                    self._call(b"REPLCONF", *wish)
            size = self._call(b"SYNC")
            if not size.startswith(b"EOF:"):
                yield from self._pieces(size)
                return

            # A diskless Redis sends no size, and ends the data with a mark. That may span two pieces, so the last
            # bytes of each are kept back.
            mark = size.removeprefix(b"EOF:")
            data = self._piece(PIECE_BYTES)
            while (end := data.find(mark)) < 0:
                yield data[: -len(mark)]
                data = data[-len(mark) :] + self._piece(PIECE_BYTES)
            yield data[:end]

    def restore(self, keys: Iterable[Key], *, for_valkey: bool = False) -> None:
        """Send the keys with RESTORE. Each one replaces an existing key of the same name."""
        sent: list[bytes] = []  # the names of the keys whose commands are buffered
        for key in keys:
            if key.db != self._db or len(sent) >= PIPELINE_MAX or len(self._output) >= PIECE_BYTES:
                self._finish(sent)
                self._select(key.db)
            payload = restore_payload(key, for_valkey=for_valkey)
            self._output.add([b"RESTORE", key.name, b"%d" % key.expires_ms, payload, b"REPLACE", b"ABSTTL"])
            sent.append(key.name)
        self._finish(sent)

    def absent(self, keys: Iterable[Key]) -> Iterator[Key]:
        """Yield those of these keys that the server does not have."""
        for db, of_db in groupby(keys, lambda key: key.db):
            self._select(db)
            yield from self._absent_from_selected(of_db)

    def _absent_from_selected(self, keys: Iterator[Key]) -> Iterator[Key]:
        while batch := list(islice(keys, PIPELINE_MAX)):
            for key in batch:
                self._output.add([b"EXISTS", key.name])
            with self._typed_errors():
                self._socket.sendall(self._output.take())
                absent = [key for key in batch if self._line("EXISTS") == b"0"]
            yield from absent

    def _select(self, db: int) -> None:
        """Select a database and wait for the reply, because after a refusal keys would go to the wrong one."""
        if db != self._db:
            with self._typed_errors():
                self._call(b"SELECT", b"%d" % db)
            self._db = db

    def _finish(self, names: list[bytes]) -> None:
        """Send the buffered RESTORE commands of these keys, check their replies, and empty `names`."""
        with self._typed_errors():
            self._socket.sendall(self._output.take())
            for name in names:
                self._line(f"the key {name[:64]!r}")
        names.clear()
