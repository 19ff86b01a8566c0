"""The directories that each release wrote."""

import json
from pathlib import Path

import pytest

from tests.support.archives import extract

RELEASES = sorted((Path(__file__).parents[1] / "data" / "released").iterdir())
CASES = [
    pytest.param(release, name, want, id=f"{release.name}-{name}")
    for release in RELEASES
    for name, want in json.loads((release / "expected.json").read_text())["directories"].items()
]


def unpack(release: Path, name: str, into: Path) -> Path:
    extract(release / f"{name}.tar.xz", into)
    return into / name
