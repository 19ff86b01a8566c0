"""The examples of deployment, and the programs that they need."""

import shutil
from pathlib import Path
from typing import Any

import pytest

EXAMPLES = Path(__file__).resolve().parents[3] / "examples" / "monitoring"


def needs(program: str) -> Any:
    return pytest.mark.skipif(not shutil.which(program), reason=f"{program} is not installed")
