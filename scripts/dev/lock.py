"""Write `requirements/*.txt`, pinning the installed versions of all direct and indirect dependencies.

    python scripts/dev/lock.py            write the files
    python scripts/dev/lock.py --check    say which would change, exit 1 if any

To update a dependency, install the new version into .venv, run the tests, run this script, and commit the changes.
"""

import argparse
import re
import sys
import tomllib
from collections.abc import Iterable
from importlib import metadata
from pathlib import Path

from packaging.requirements import Requirement

ROOT = Path(__file__).resolve().parents[2]
OWN = "nokv"


def canonical(name: str) -> str:
    return re.sub(r"[-_.]+", "-", name).lower()


def closure(requirements: Iterable[str]) -> dict[str, str]:
    """Return the versions of the requirements and of their dependencies on this platform, by canonical name."""
    found: dict[str, str] = {}
    todo = [Requirement(text) for text in requirements]
    seen: set[tuple[str, frozenset[str]]] = set()
    while todo:
        requirement = todo.pop()
        name = canonical(requirement.name)
        if name == OWN or (name, frozenset(requirement.extras)) in seen:
            continue
        seen.add((name, frozenset(requirement.extras)))
        try:
            distribution = metadata.distribution(name)
        except metadata.PackageNotFoundError:
            raise SystemExit(f"{name} is not installed here: install it first") from None
        if not requirement.specifier.contains(distribution.version, prereleases=True):
            raise SystemExit(f"{name} {distribution.version} is installed, but {requirement} is asked for")
        found[name] = distribution.version
        for text in distribution.requires or ():
            needed = Requirement(text)
            environments = [{"extra": extra} for extra in requirement.extras] or [{"extra": ""}]
            if needed.marker is None or any(needed.marker.evaluate(environment) for environment in environments):
                todo.append(needed)
    return found


def locks() -> dict[str, str]:
    """Return the content of each lock file by name. A file omits what an earlier file of its chain already pins."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())
    extras = project["project"]["optional-dependencies"]
    groups = project["dependency-groups"]
    asked: dict[str, list[str]] = {
        "build": project["build-system"]["requires"],
        "runtime": project["project"]["dependencies"]
        + extras["server"]
        + extras["shell"]
        + extras["redis"]
        + extras["dashboard"]
        + extras["s3"]
        + extras["jwt"],
        "test": groups["test"] + extras["parquet"],
        "peers": groups["peers"],
        "lint": groups["lint"] + groups["proto"],
        "adapters": groups["adapters"],
        "bench": groups["bench"],
        "docs": groups["docs"],
        "wheel": groups["wheel"],
    }
    done: dict[str, str] = {}
    files: dict[str, str] = {}
    for name, requirements in asked.items():
        if name in ("docs", "wheel"):  # installed on top of the runtime alone
            done = closure([*asked["build"], *asked["runtime"]])
        pins = {package: version for package, version in closure(requirements).items() if package not in done}
        done |= pins
        marked = {canonical(r.name): f"; {r.marker}" for r in map(Requirement, requirements) if r.marker is not None}
        lines = [f"{package}=={pins[package]}{marked.get(package, '')}" for package in sorted(pins)]
        files[f"{name}.txt"] = "# written by scripts/dev/lock.py\n" + "\n".join(lines) + "\n"
    return files


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--check", action="store_true")
    check = parser.parse_args().check
    stale = False
    for name, content in locks().items():
        path = ROOT / "requirements" / name
        if path.exists() and path.read_text() == content:
            continue
        stale = True
        if check:
            print(f"{path} is stale", file=sys.stderr)
        else:
            path.parent.mkdir(exist_ok=True)
            path.write_text(content)
    return 1 if check and stale else 0


if __name__ == "__main__":
    sys.exit(main())
