import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import nokv
from nokv.env.clock import SystemClock
from tests.unit.engine.shared.processes import Other


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "data"


@pytest.fixture
def helper_default() -> bool:
    """Whether handles use a helper process unless the test says otherwise. `both_maintainers` overrides it."""
    return False


@pytest.fixture
def join(path: Path, helper_default: bool) -> Iterator[Callable[..., nokv.DB]]:
    """Return a function that opens another handle in this process. The handle is a member, as a process is.

    Without a helper, the handle is given a clock. It then is the maintainer itself, so a test can reach into it."""
    with contextlib.ExitStack() as stack:

        def join(helper: bool = helper_default, **options: Any) -> nokv.DB:
            options.setdefault("clock", None if helper else SystemClock())
            return stack.enter_context(nokv.open(path, shared=True, **options))

        yield join


@pytest.fixture
def start(path: Path, join: object, helper_default: bool) -> Iterator[Callable[..., Other]]:
    """Return a function that starts another process. It is killed before the handles of `join` are closed."""
    with contextlib.ExitStack() as stack:

        def start(**options: Any) -> Other:
            other = Other(path, **{"helper": helper_default, **options})
            stack.callback(other.kill)
            return other

        yield start
