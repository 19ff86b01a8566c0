from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import nokv
from tests.shared.processes import Other


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "data"


@pytest.fixture
def join(path: Path) -> Iterator[Callable[..., nokv.DB]]:
    """Another handle in this process. It is a member as a process is."""
    with contextlib.ExitStack() as stack:
        yield lambda **options: stack.enter_context(nokv.open(path, shared=True, **options))


@pytest.fixture
def start(path: Path, join: object) -> Iterator[Callable[..., Other]]:
    """Another process. It is killed before the handles of `join` are closed."""
    with contextlib.ExitStack() as stack:

        def start(**options: Any) -> Other:
            other = Other(path, **options)
            stack.callback(other.kill)
            return other

        yield start
