"""A server whose volume is not mounted refuses to start, instead of serving an empty database."""

import os

import pytest

from nokv.server.directory import private_directory
from tests.e2e.helpers.commands import call

PATH = "volume/services/data"
LISTEN = ("--addr", "127.0.0.1:0")


@pytest.mark.parametrize(
    "words",
    [
        ("redis", "--db", PATH, *LISTEN),
        ("grpc", "--db", PATH, *LISTEN),
        ("etcd", "--workdir", PATH, "--listen-client-urls", "http://127.0.0.1:0"),
        ("serve", "--workdir", PATH, "--store-id", "1", "--coordinator-addr", "127.0.0.1:1", *LISTEN),
        ("cluster", "up", "--db", PATH, "--detach"),
    ],
    ids=lambda words: words[0],
)
def test_a_server_creates_no_folder_around_its_directory(words, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    os.mkdir("volume")
    refused = call(*words)
    assert refused.returncode == 3 and "mkdir -p" in refused.stderr, refused.stderr
    assert os.listdir("volume") == []


def test_the_last_part_of_the_path_is_created(tmp_path):
    with private_directory(f"{tmp_path}/data/"):
        assert (tmp_path / "data").is_dir()
