"""Tools that inspect the public interface work on it, although many types are imported only for type checkers."""

import inspect
import pkgutil
import pydoc
from unittest import mock

import pytest

import nokv
from scripts.dev.reference import API

NAMES = [name for _title, names in API.values() for name in names]
NAMES += ["nokv.api.async_typed:AsyncTyped", "nokv.engine.shared.db:SharedDB", "nokv.local.pytest_plugin:NokvCluster"]


@pytest.mark.parametrize("name", NAMES)
def test_signatures_can_be_inspected(name):
    """`inspect.signature` evaluates annotations, and frameworks call it on whatever a program hands them."""
    value = pkgutil.resolve_name(name)
    members = inspect.getmembers_static(value) if inspect.isclass(value) else [("", value)]
    for member_name, member in members:
        if inspect.isfunction(member) and (member_name.endswith("__") or not member_name.startswith("_")):
            inspect.signature(member)  # raises NameError for a name that was not imported
    assert value.__name__ in pydoc.render_doc(value)


def test_a_database_can_be_mocked():
    db = mock.create_autospec(nokv.DB, instance=True)
    db.stats()
    with pytest.raises(TypeError):
        db.stats("an argument too many")
