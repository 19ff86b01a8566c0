"""An interrupted copy is resumed only by a copy of the same keys."""

from nokv.backup.endpoints import DirectoryEndpoint, ResumeMarker


def test_a_copy_of_another_family_does_not_read_the_old_snapshot(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    ends = [DirectoryEndpoint(str(tmp_path / name), None) for name in ("from", "to")]
    ResumeMarker(*ends, None, "users").write(7)
    assert [ResumeMarker(*ends, None, family).read() for family in ("users", "orders", None)] == [7, 0, 0]
