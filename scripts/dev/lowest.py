"""Print the lowest version that pyproject.toml allows for each run-time dependency, as pip requirements."""

from __future__ import annotations

import tomllib
from pathlib import Path

EXTRAS = ("server", "shell", "redis", "dashboard", "tls", "s3", "jwt")


def main() -> None:
    project = tomllib.loads((Path(__file__).resolve().parents[2] / "pyproject.toml").read_text())["project"]
    declared = set(project["dependencies"]).union(*(project["optional-dependencies"][extra] for extra in EXTRAS))
    for requirement in sorted(declared):
        if not requirement.startswith("nokv["):
            print(requirement.partition(",<")[0].replace(">=", "=="))


if __name__ == "__main__":
    main()
