"""The hints that `nokv.open` gives for a path without a database."""

from pathlib import Path

import pytest

import nokv


@pytest.mark.parametrize("name", ["absent", "."])
def test_a_reader_is_not_told_to_create(tmp_path: Path, name: str) -> None:
    with pytest.raises(nokv.NotFound) as caught:
        nokv.open(tmp_path / name, read_only=True)
    assert "create=True" not in caught.value.hint and "read_only=True" in caught.value.hint
    with pytest.raises(nokv.NotFound) as caught:
        nokv.open(tmp_path / name, create=False)
    assert "create=True" in caught.value.hint
