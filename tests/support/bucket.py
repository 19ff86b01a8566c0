"""A stand-in for S3 on loopback, for faults that a real server cannot be made to show."""

import hashlib
import os
import re
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qs, unquote, urlsplit

ROW = "<Contents><Key>%s</Key><Size>%d</Size><LastModified>2026-01-01T00:00:00Z</LastModified></Contents>"


def own_aws_settings(monkeypatch, folder):
    """Leave only the test's own credentials and profile files, and forbid the metadata service of a cloud."""
    for name in [name for name in os.environ if name.startswith("AWS_") or name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    for name, value in {
        "ACCESS_KEY_ID": "test",
        "SECRET_ACCESS_KEY": "test-secret",
        "EC2_METADATA_DISABLED": "true",
        "CONFIG_FILE": folder / "aws-config",
        "SHARED_CREDENTIALS_FILE": folder / "aws-credentials",
    }.items():
        monkeypatch.setenv(f"AWS_{name}", str(value))


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def serve(self):
        url, objects = urlsplit(self.path), self.server.objects
        self.key, query = unquote(url.path), parse_qs(url.query)
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if self.server.fault(self):
            return
        if self.command == "PUT":
            objects[self.key] = body
            self.reply(200, ETag='"put"')
        elif self.command == "DELETE":
            objects.pop(self.key, None)
            self.reply(204)
        elif "list-type" in query:
            root = self.key.rstrip("/") + "/"
            found = [
                item for item in sorted(objects.items()) if item[0].startswith(root + query.get("prefix", [""])[0])
            ]
            rows = "".join(ROW % (key.removeprefix(root), len(data)) for key, data in found)
            self.reply(200, f"<ListBucketResult>{rows}</ListBucketResult>".encode())
        elif (data := objects.get(self.key)) is None:
            self.refuse(404, "NoSuchKey")
        elif span := re.fullmatch(r"bytes=(\d+)-(\d+)", self.headers.get("Range", "")):
            part = data[int(span[1]) : int(span[2]) + 1]
            if not part:
                self.refuse(416, "InvalidRange")
                return
            where = f"bytes {span[1]}-{int(span[1]) + len(part) - 1}/{len(data)}"
            self.reply(206, part, ETag=f'"{hashlib.sha1(data).hexdigest()}"', **{"Content-Range": where})
        else:
            self.reply(200, data, ETag=f'"{hashlib.sha1(data).hexdigest()}"')

    do_GET = do_PUT = do_HEAD = do_POST = do_DELETE = serve

    def reply(self, status, body=b"", **fields):
        self.send_response(status)
        for name, value in {
            "Content-Length": len(body),
            "Last-Modified": "Thu, 01 Jan 2026 00:00:00 GMT",
            **fields,
        }.items():
            self.send_header(name, str(value))
        if self.close_connection:  # otherwise the client would lose its next request too
            self.send_header("Connection", "close")
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    def refuse(self, status, code):
        self.reply(status, f"<Error><Code>{code}</Code></Error>".encode())
        return True

    def log_message(self, *_):
        pass


@contextmanager
def stand_in(context=None):
    """Yield a server. `fault(request)` returns True if it has dealt with the request, and `over` is set at the end."""
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.objects, server.fault, server.over = {}, lambda request: False, threading.Event()
        server.handle_error = lambda *_: None  # a client that gave up has closed its connection
        server.endpoint = f"{'https' if context else 'http'}://127.0.0.1:{server.server_port}"
        server.url = f"s3://backups/nokv?endpoint={server.endpoint}"
        if context is not None:
            server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield server
        finally:
            server.over.set()
            server.shutdown()
