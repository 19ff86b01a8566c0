"""Modules that have moved can still be imported under the names that they had in a release."""

import importlib
import pickle
import subprocess
import sys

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


def test_a_pickle_that_names_a_former_module_loads():
    from nokv.maintenance.leader import Waiter

    assert pickle.loads(b"cnokv.operator.leader\nWaiter\n.") is Waiter  # noqa: S301


def test_reloading_the_package_adds_no_finder():
    program = (
        "import importlib, sys, nokv; before = list(sys.meta_path); importlib.reload(nokv);"
        "assert sys.meta_path == before"
    )
    subprocess.run([sys.executable, "-c", program], check=True)
