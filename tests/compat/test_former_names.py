"""Modules that have moved can still be imported under the names that they had in a release."""

import importlib

import pytest


@pytest.mark.parametrize(
    ("former", "present"),
    [
        ("nokv.admin.blocking", "nokv.control_clients.blocking"),
        ("nokv.migrate.plan", "nokv.promotion.plan"),
        ("nokv.operator.split", "nokv.maintenance.split"),
        ("nokv.promotion.run", "nokv.local.promote.run"),
    ],
)
def test_both_names_give_one_module(former, present):
    module = importlib.import_module(former)
    assert module is importlib.import_module(present)
    assert module.__name__ == module.__spec__.name == present


@pytest.mark.parametrize("name", ["nokv.admin.absent", "nokv.promotion.absent", "nokv.absent"])
def test_a_module_that_never_existed_is_reported_by_its_own_name(name):
    with pytest.raises(ModuleNotFoundError) as raised:
        importlib.import_module(name)
    assert raised.value.name == name
