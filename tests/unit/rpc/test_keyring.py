import os
import subprocess
from pathlib import Path

import pytest

from nokv.rpc.keyring import add_entry, find_certificate, remove_entry


@pytest.fixture(autouse=True)
def own_state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))


def test_an_entry_is_for_one_address_on_loopback() -> None:
    for host in ("127.0.0.1", "10.0.0.1"):
        add_entry(host, 7, os.getpid(), "/a\nb")
    assert find_certificate("127.0.0.1", 7) == find_certificate("localhost", 7) == "/a\nb"
    assert find_certificate("127.0.0.1", 8) is find_certificate("10.0.0.1", 7) is None
    remove_entry("127.0.0.1", 7)
    assert find_certificate("127.0.0.1", 7) is None


def test_the_entry_of_a_process_that_has_ended_does_not_count() -> None:
    with subprocess.Popen(["true"]) as child:
        add_entry("127.0.0.1", 7, child.pid, "/a")
    assert find_certificate("127.0.0.1", 7) is None


def test_a_user_without_a_folder_for_state_is_told_to_name_the_cluster(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "state").touch()
    add_entry("127.0.0.1", 7, os.getpid(), "/a")
    assert "by its folder" in caplog.text
    assert find_certificate("127.0.0.1", 7) is None
    remove_entry("127.0.0.1", 7)
