from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import nokv
from nokv.env.clock import SystemClock
from tests.shared.processes import Other


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "data"


@pytest.fixture
def join(path: Path) -> Iterator[Callable[..., nokv.DB]]:
    """Another handle in this process. It is a member as a process is.

    Unless `helper=True`, it is given a clock. Then it runs the holder itself, where a test can reach into it."""
    with contextlib.ExitStack() as stack:

        def join(helper: bool = False, **options: Any) -> nokv.DB:
            options.setdefault("clock", None if helper else SystemClock())
            return stack.enter_context(nokv.open(path, shared=True, **options))

        yield join


@pytest.fixture
def start(path: Path, join: object) -> Iterator[Callable[..., Other]]:
    """Another process. It is killed before the handles of `join` are closed."""
    with contextlib.ExitStack() as stack:

        def start(**options: Any) -> Other:
            other = Other(path, **options)
            stack.callback(other.kill)
            return other

        yield start
