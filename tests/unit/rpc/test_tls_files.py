"""Tests of `--tls-dir` files in the forms in which editors, shells and Windows save them."""

import base64
import shutil
import time
from pathlib import Path

import pytest

from nokv.errors import UsageError
from nokv.rpc.tls import Tls

FILES = ["ca.crt", "tls.crt", "tls.key"]


def changed(identities: Path, folder: Path, name: str, change: object) -> Path:
    shutil.copytree(identities / "ca/node", folder)
    (folder / name).write_bytes(change((folder / name).read_bytes()))  # type: ignore[operator]
    return folder


@pytest.mark.parametrize("name", FILES)
def test_a_byte_order_mark_is_dropped(identities: Path, tmp_path: Path, name: str) -> None:
    """With a byte order mark, gRPC fails to listen and does not say why."""
    directory = changed(identities, tmp_path / "d", name, lambda data: b"\xef\xbb\xbf" + data.replace(b"\n", b"\r\n"))
    material = Tls(directory).material()
    assert all(part.startswith(b"-----BEGIN") for part in (material.ca, material.certificate, material.key))


@pytest.mark.parametrize("name", FILES)
@pytest.mark.parametrize(
    ("change", "says"),
    [
        (lambda data: data.decode().encode("utf-16"), "UTF-16"),
        (lambda data: base64.b64decode(b"".join(data.split(b"-----")[2].split())), "-inform der"),
        (lambda data: b"", "-----BEGIN"),
    ],
)
def test_another_form_is_named(identities: Path, tmp_path: Path, name: str, change: object, says: str) -> None:
    directory = changed(identities, tmp_path / "d", name, change)
    with pytest.raises(UsageError, match="PEM") as caught:
        Tls(directory)
    assert str(directory / name) in str(caught.value) and says in caught.value.hint


def test_the_files_are_found_after_a_change_of_the_current_directory(identities: Path, tmp_path: Path, monkeypatch):
    monkeypatch.chdir(identities)
    tls = Tls("ca/node")
    monkeypatch.chdir(tmp_path)
    tls.material(reread=True)
    assert tls.problems(time.time()) == []
