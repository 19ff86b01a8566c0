"""Every NoKV error can carry a hint about what to do next, and can be passed to another process."""

import pickle
import traceback

import pytest

import nokv
from nokv import errors

MADE = [
    nokv.UsageError("a bad option", hint="another one"),
    nokv.NotFound("no key b'a'"),
    nokv.ModeError("the directory is seeded", mode="seeded", hint="nokv serve"),
    nokv.ReadOnly("no space", cause="ENOSPC", hint="free some"),
    nokv.Corruption("bad checksum", path="data/000001.sst", offset=7, expected=1, found=2),
    nokv.Conflict("written meanwhile", first=b"a", end=b"b", hint="run it again"),
    nokv.Forked("the process forked"),
]


@pytest.mark.parametrize("error", MADE, ids=lambda error: type(error).__name__)
def test_an_error_is_the_same_in_another_process(error: nokv.NoKVError) -> None:
    copy = pickle.loads(pickle.dumps(error))  # noqa: S301  # our own bytes
    assert type(copy) is type(error)
    assert str(copy) == str(error)
    assert copy.__dict__ == error.__dict__


def test_a_traceback_shows_the_hint() -> None:
    shown = "".join(traceback.format_exception(nokv.Locked("it is open", hint="close the other one")))
    assert "it is open" in shown
    assert "close the other one" in shown


def test_every_class_is_public() -> None:
    classes = {name for name, value in vars(errors).items() if isinstance(value, type) and issubclass(value, Exception)}
    assert classes == set(errors.__all__)
    assert classes <= set(nokv.__all__)
