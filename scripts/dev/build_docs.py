"""Build the manual as a static, searchable site in build/docs/site. A broken link or anchor fails the build.

    python -m scripts.dev.build_docs

The pages are copied into build/docs/pages in the layout of the repository, so that the same relative links work on the
site and in a checkout. The reference pages are generated there, and are not kept in the repository.
"""

import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import yaml

from scripts.dev import reference

ROOT = Path(__file__).resolve().parents[2]
BUILD = ROOT / "build" / "docs"


def stage(pages: Path) -> None:
    """Collect every file of the site in the new directory `pages`."""
    for folder in ("docs", "examples"):
        shutil.copytree(ROOT / folder, pages / folder, ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("README.md", "CHANGELOG.md", "CONTRIBUTING.md", "nokv/dashboard/static/icon.svg"):
        shutil.copy(ROOT / name, pages)
    for folder in (pages / "examples", *(path for path in (pages / "examples").rglob("*") if path.is_dir())):
        _write_listing(folder)
    for page in pages.rglob("*.md"):
        _adapt(page)
    (pages / "reference").mkdir()
    for name, text in reference.pages().items():
        (pages / "reference" / name).write_text(text, "utf-8")


def _write_listing(folder: Path) -> None:
    """Give a folder of examples a page that shows its files, because a static site cannot list a directory."""
    page = folder / "README.md"
    parts = [page.read_text("utf-8") if page.exists() else f"# {folder.name.capitalize()}"]
    for path in sorted(set(folder.iterdir()) - {page}):
        if path.is_dir():
            parts.append(f"## {path.name}/\n\nSee [{path.name}]({path.name}/README.md).")
        elif path.suffix == ".json":
            parts.append(f"## {path.name}\n\n[Download it]({path.name}).")
        else:
            language = {".py": "python", ".yml": "yaml", ".yaml": "yaml"}.get(path.suffix, "ini")
            parts.append(f"## {path.name}\n\n````{language}\n{path.read_text('utf-8')}````")
    page.write_text("\n\n".join(parts) + "\n", "utf-8")


def _adapt(page: Path) -> None:
    """Rewrite two things that GitHub accepts and the generator does not: links to folders, and lists or tables that
    follow a paragraph or a code block without an empty line."""

    def link(found: re.Match[str]) -> str:
        return f"]({found[1]}/README.md)" if (page.parent / found[1]).is_dir() else found[0]

    parts = re.split(r"(?ms)(^```.*?^```+$)", page.read_text("utf-8"))
    for number in range(0, len(parts), 2):  # the odd parts are code blocks
        text = re.sub(r"\]\(([\w./-]+)\)", link, parts[number])
        parts[number] = re.sub(r"(?m)^([^-|\s].*\n)(?=- |\|)", r"\1\n", text)
    page.write_text("\n".join(parts), "utf-8")


def expand(entries: list[Any], pages: Path) -> list[Any]:
    """Return a copy of the navigation list in which each pattern is replaced by the pages that it matches."""
    found: list[Any] = []
    for entry in entries:
        if isinstance(entry, dict):
            found.append({k: expand(v, pages) if isinstance(v, list) else v for k, v in entry.items()})
        elif "*" in entry:
            matches = sorted(path.relative_to(pages).as_posix() for path in pages.glob(entry))
            found += [name for name in matches if name not in found]
        else:
            found.append(entry)
    return found


def main() -> int:
    shutil.rmtree(BUILD, ignore_errors=True)
    stage(BUILD / "pages")
    config = yaml.safe_load((ROOT / "mkdocs.yml").read_text("utf-8"))
    config |= {"docs_dir": "pages", "site_dir": "site", "nav": expand(config["nav"], BUILD / "pages")}
    (BUILD / "mkdocs.yml").write_text(yaml.safe_dump(config, sort_keys=False), "utf-8")
    code = subprocess.call([sys.executable, "-m", "zensical", "build", "--strict"], cwd=BUILD)
    if code == 0:
        print("to read and search it: python3 -m http.server --bind 127.0.0.1 --directory build/docs/site")
    return code


if __name__ == "__main__":
    sys.exit(main())
