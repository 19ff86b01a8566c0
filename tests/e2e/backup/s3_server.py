"""An S3 server, and a proxy in front of it."""

import contextlib
import http.client
import os
import shutil
import subprocess
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from nokv.local.cluster import free_ports
from tests.support.bucket import own_aws_settings
from tests.support.waiting import until


@pytest.fixture(autouse=True)
def own_settings(monkeypatch, tmp_path):
    own_aws_settings(monkeypatch, tmp_path)


def url(port, path):
    return f"s3://{path}?endpoint=http://127.0.0.1:{port}"


def mc(port, folder, *words):
    """Run MinIO's client, to which `own` is the test's server."""
    env = {"PATH": os.environ["PATH"], "HOME": str(folder), "MC_HOST_own": f"http://test:test-secret@127.0.0.1:{port}"}
    program = os.path.join(os.path.dirname(shutil.which("minio")), "mc")  # another mc may be Midnight Commander
    done = subprocess.run([program, *map(str, words)], env=env, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.fixture(scope="module")
def s3(tmp_path_factory):
    if shutil.which("minio") is None:
        pytest.skip("needs MinIO and its client")
    folder, (port,) = tmp_path_factory.mktemp("s3"), free_ports(1)
    env = {"PATH": os.environ["PATH"], "HOME": str(folder), "MINIO_UPDATE": "off", "MINIO_BROWSER": "off"}
    env |= {"MINIO_ROOT_USER": "test", "MINIO_ROOT_PASSWORD": "test-secret"}
    with open(folder / "log", "wb") as log:
        words = ["minio", "server", "--address", f"127.0.0.1:{port}", folder / "data"]
        server = subprocess.Popen(words, env=env, stdout=log, stderr=log)

    def is_ready():
        assert server.poll() is None, (folder / "log").read_text()[-2000:]
        with contextlib.suppress(OSError), contextlib.closing(http.client.HTTPConnection("127.0.0.1", port)) as link:
            link.request("GET", "/minio/health/cluster")
            return link.getresponse().status == 200
        return False

    try:
        until(is_ready, "MinIO is ready")
        mc(port, folder, "mb", "own/backups")
        yield port
    finally:
        server.kill()
        server.wait()
        shutil.rmtree(folder)


@contextlib.contextmanager
def proxy(port, fault):
    """`fault(method, path)` returns None, an HTTP status, or "cut" to close the connection in mid-request."""

    class Handler(BaseHTTPRequestHandler):
        def forward(self):
            size, what = int(self.headers.get("Content-Length", 0)), fault(self.command, self.path)
            body = self.rfile.read(size // 2 if what == "cut" else size)
            if what is not None:
                return None if what == "cut" else self.send_error(what)
            with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port)) as server:
                server.request(self.command, self.path, body, dict(self.headers))
                answer = server.getresponse()
                self.send_response_only(answer.status)
                for name, value in answer.getheaders():
                    if name.lower() != "transfer-encoding":
                        self.send_header(name, value)
                self.end_headers()
                self.wfile.write(answer.read())

        do_GET = do_PUT = do_POST = do_HEAD = do_DELETE = forward

        def log_message(self, *_):
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            yield server.server_port
        finally:
            server.shutdown()
