"""Runs lines in the shell, as a script or at its prompt."""

from uuid import UUID

import pytest

from tests.unit.shell.session import Shell

NUMBER = UUID("6f1c1f0e-3a52-4b0e-9d55-0c2f6f0a7a11")
AT = ("--db", "data")


@pytest.fixture
def script():
    shell = Shell()
    shell("\\writemode on")
    yield shell
    shell.session.close()


@pytest.fixture
def prompt(script):
    script("\\set pager off")
    script.session.terminal = script.session.interactive = True
    return script
