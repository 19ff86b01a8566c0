"""A minimal Redis client that exposes the protocol's replies exactly."""

import socket
from typing import Any, Self

PATIENCE_S = 60


def request(*words: Any) -> bytes:
    parts = [word if isinstance(word, bytes) else str(word).encode() for word in words]
    return b"*%d\r\n" % len(parts) + b"".join(b"$%d\r\n%b\r\n" % (len(part), part) for part in parts)


class Wire:
    """A connection that returns raw replies.

    A bulk string becomes bytes, an integer an int, and an array a list. A map, set or push becomes a tuple that begins
    with its type. Any other reply is returned as its line, such as "+OK" or "$-1".
    """

    def __init__(self, port: int) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port), PATIENCE_S)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.file = self.socket.makefile("rb")

    def send(self, *requests: Any) -> None:
        self.socket.sendall(b"".join(request(*(each.split() if isinstance(each, str) else each)) for each in requests))

    def read(self) -> Any:
        line = self.file.readline().decode("latin-1")
        if not line.endswith("\r\n"):
            raise ConnectionError("closed")
        kind, rest = line[0], line[1:-2]
        if kind == ":":
            return int(rest)
        if kind not in "$=*%~>" or rest == "-1":
            return line[:-2]
        if kind in "$=":
            return self.file.read(int(rest) + 2)[:-2]
        items = [self.read() for _ in range(int(rest) * (2 if kind == "%" else 1))]
        return items if kind == "*" else (kind, *items)

    def many(self, *requests: Any) -> list[Any]:
        self.send(*requests)
        return [self.read() for _ in requests]

    def __call__(self, text: str, *more: Any) -> Any:
        return self.many([*text.split(), *more])[0]

    def close(self) -> None:
        self.file.close()
        self.socket.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()
