"""Requests from members to the maintainer, through the socket in `shared/`. Each connection carries one request.

Keys are never read or written this way. docs/internals/formats/shared.md lists the messages.

A *member* is an open handle of the shared directory, and the *maintainer* is the process that does the background
work for all members.
"""

import contextlib
import json
import os
import selectors
import socket
import stat
import struct
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

from nokv import errors
from nokv._ext.base.crc32c import crc32c
from nokv._ext.threads import gilhandoff
from nokv.engine.shared.folder import SOCKET, TIMEOUT_S, Folder
from nokv.env.descriptors import fill_standard_descriptors
from nokv.env.platform import LINUX, path_of_descriptor
from nokv.env.threads import ShieldedThread
from nokv.errors import Corruption, InvariantError, NoKVError, UsageError

MESSAGE_BYTES_MAX = 16 << 20
ADDRESS_BYTES_MAX = 103  # the longest path of a socket on macOS
HEARTBEAT_S = 0.1  # the interval of the maintainer's heartbeats, and so of all checks for them
_FRAME = struct.Struct("<II")  # the length and the checksum of a message


def encode(kind: str, *fields: object) -> bytes:
    """Return a message: its length and checksum, and then [kind, fields...] as JSON."""
    body = json.dumps([kind, *fields]).encode()
    if len(body) > MESSAGE_BYTES_MAX:
        raise UsageError(f"a request of {len(body)} bytes is too long", hint="do it in parts")
    return _FRAME.pack(len(body), crc32c(body)) + body


def read_message(receive: Callable[[int], bytes]) -> list[Any]:
    """Read one message and return [kind, fields...]. Raises EOFError if the peer has disconnected, and Corruption."""
    size, checksum = _FRAME.unpack(_exactly(receive, _FRAME.size))
    if size > MESSAGE_BYTES_MAX:
        raise Corruption("a message between processes is too long", expected=MESSAGE_BYTES_MAX, found=size)
    body = _exactly(receive, size)
    with contextlib.suppress(ValueError, RecursionError):
        message = json.loads(body) if crc32c(body) == checksum else None
        if isinstance(message, list) and message and isinstance(message[0], str):
            return message
    raise Corruption("a message between processes is damaged")


def _exactly(receive: Callable[[int], bytes], size: int) -> bytes:
    """Receive `size` bytes. Raises EOFError."""
    data = bytearray()
    while len(data) < size:
        if not (piece := receive(min(size - len(data), 1 << 16))):
            raise EOFError
        data += piece
    return bytes(data)


def outcome(answer: list[Any]) -> Any:
    """Return the value of an answer, or raise the maintainer's error that it contains."""
    match answer:
        case ["ok", value]:
            return value
        case ["error", str(name), str(message), dict(attributes)] if name in errors.__all__:
            raise errors._restored(getattr(errors, name), (message,), attributes)
    raise Corruption("an answer of the helper is damaged")


def encode_error(error: Exception) -> bytes:
    """Return the answer from which `outcome` raises this error. Attributes that JSON lacks become their `repr`."""
    if not isinstance(error, NoKVError):
        error = InvariantError(f"the helper (process {os.getpid()}) failed: {error!r}")
    return encode("error", type(error).__name__, str(error), json.loads(json.dumps(vars(error), default=repr)))


@contextlib.contextmanager
def _address(folder: Folder) -> Iterator[str]:
    """Yield a path of the socket that fits into a socket address, even if the directory's path is long or has
    changed."""
    if LINUX:
        yield f"/proc/self/fd/{folder.inside.fd}/{SOCKET}"
        return
    inside = path_of_descriptor(folder.inside.fd)
    if len(os.fsencode(address := f"{inside}/{SOCKET}")) <= ADDRESS_BYTES_MAX:
        yield address
        return
    link = f"/tmp/nokv-{os.urandom(16).hex()}"  # the name cannot be guessed, and TMPDIR may be long
    try:
        os.symlink(inside, link)
        yield f"{link}/{SOCKET}"
    finally:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(link)


def connect(connection: socket.socket, folder: Folder) -> bool:
    """Connect to the maintainer. Return False if no process is listening."""
    connection.settimeout(HEARTBEAT_S)
    try:
        with _address(folder) as address:
            connection.connect(address)
    except FileNotFoundError, ConnectionError, BlockingIOError, TimeoutError:
        return False
    return True


class Server:
    """Answers each request on its own thread. It calls `heartbeat` ten times a second while a request is open or
    `heartbeat` returns True. Otherwise it sleeps.

    `answer(kind, *fields)` does the work of a request, and returns its result."""

    def __init__(self, folder: Folder, answer: Callable[..., object], heartbeat: Callable[[], bool]) -> None:
        self._folder = folder
        self._answer = answer
        self._heartbeat = heartbeat
        self._stopping = False
        self._serving: list[threading.Thread] = []
        self._thread = ShieldedThread(target=self._listen, name="nokv-maintainer", daemon=True)
        fill_standard_descriptors()
        # If any step fails, `undo` closes the sockets.
        with contextlib.ExitStack() as undo:
            self._listener = undo.enter_context(socket.socket(socket.AF_UNIX))
            # `stop` wakes the thread through this pair. The listener's name may have been removed, and only on Linux
            # does a `shutdown` of the listener end an `accept`.
            self._stop_sender, self._stop_receiver = map(undo.enter_context, socket.socketpair())

            # Replace the socket of an earlier maintainer, and start listening.
            with contextlib.suppress(FileNotFoundError):
                if stat.S_ISSOCK(os.lstat(SOCKET, dir_fd=folder.inside.fd).st_mode):
                    os.unlink(SOCKET, dir_fd=folder.inside.fd)
            with _address(folder) as address:
                self._listener.bind(address)
            folder.admit(SOCKET, folder.inside.fd, 0o600)
            self._listener.listen(socket.SOMAXCONN)
            self._listener.settimeout(HEARTBEAT_S)
            self._thread.start()
            undo.pop_all()

    def is_unreachable(self) -> bool:
        """Return True if the socket has been removed, for example by a cleaner of old files."""
        return not os.access(SOCKET, os.F_OK, dir_fd=self._folder.inside.fd)

    def _listen(self) -> None:
        """Accept connections until `stop`. While `busy`, also wake up for each heartbeat."""
        selector = getattr(selectors, "PollSelector", selectors.DefaultSelector)()  # eventlet removes the first
        selector.register(self._listener, selectors.EVENT_READ)
        selector.register(self._stop_receiver, selectors.EVENT_READ)
        busy = True
        while not self._stopping:
            try:
                if selector.select(HEARTBEAT_S if busy else None) and not self._stopping:
                    fill_standard_descriptors()
                    connection, _ = self._listener.accept()
                    self._begin(connection)
            except TimeoutError:
                pass
            except OSError:  # out of descriptors; without heartbeats, members report the maintainer as stalled
                time.sleep(0 if self._stopping else HEARTBEAT_S)
                continue
            wants_heartbeats = self._heartbeat()
            busy = wants_heartbeats or any(thread.is_alive() for thread in self._serving)

    def _begin(self, connection: socket.socket) -> None:
        """Serve a connection on a new thread, and forget the threads that have ended."""
        thread = ShieldedThread(target=self._serve, args=(connection,), name="nokv-request", daemon=True)
        try:
            thread.start()
        except RuntimeError:  # The process has too many threads, or is ending.
            self._serve(connection)
        else:
            self._serving = [*filter(threading.Thread.is_alive, self._serving), thread]

    def _serve(self, connection: socket.socket) -> None:
        """Answer one request. "begun" tells the member that it may have taken effect, even if no answer follows."""

        def receive(size: int) -> bytes:
            for _ in range(int(TIMEOUT_S / HEARTBEAT_S)):
                try:
                    return connection.recv(size)
                except TimeoutError:
                    if self._stopping:
                        break
            return b""

        with connection, contextlib.suppress(OSError, EOFError):  # the member has gone, or has stopped waiting
            connection.settimeout(HEARTBEAT_S)
            try:
                request = read_message(receive)
                connection.settimeout(TIMEOUT_S)
                connection.sendall(encode("begun"))
                # Until `end`, this counts as a background thread, to which writers in this process hand the GIL.
                gilhandoff.begin()
                answer = encode("ok", self._answer(*request))
            except ConnectionError, EOFError:
                raise
            except Exception as error:  # the member raises it
                answer = encode_error(error)
            finally:
                gilhandoff.end()
            connection.sendall(answer)

    def stop(self) -> None:
        """Stop accepting requests, and finish those that have begun."""
        self._stopping = True
        with contextlib.suppress(OSError):  # an earlier call has closed it
            self._stop_sender.send(b"\0")
        self._thread.join()
        self.close_sockets()
        for thread in self._serving:
            while thread.is_alive():
                self._heartbeat()
                thread.join(HEARTBEAT_S)

    def close_sockets(self) -> None:
        """Close this process's descriptors. In the child of a fork, that does not affect the parent's server."""
        for each in (self._listener, self._stop_sender, self._stop_receiver):
            each.close()
