"""The recipes and the README's examples run unchanged. Its cluster starts from the directory of its first example."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.e2e.applications.examples import program

ROOT = Path(__file__).resolve().parents[3]
README = (ROOT / "README.md").read_text()


def block(language: str) -> str:
    """Return the README's blocks in `language` as one program."""
    found = re.findall(rf"^```{language}\n(.*?)^```$", README, re.DOTALL | re.MULTILINE)
    assert found, f"the README has no {language} block"
    return "\n".join(found)


@pytest.fixture
def environment(tmp_path: Path) -> dict[str, str]:
    programs = tmp_path / "bin"
    programs.mkdir()
    program(programs, "nokv", "nokv.cli")
    program(programs, "nokv-shell", "nokv_shell.main")
    path = f"{programs}:{Path(sys.executable).parent}:{os.environ['PATH']}"
    return {**os.environ, "PATH": path, "PYTHONPATH": f"{ROOT}:{ROOT / 'shell'}"}


def blocks(page: str, language: str) -> list[str]:
    return re.findall(
        rf"^```{language}\n(.*?)^```$", (ROOT / "docs/guide" / page).read_text(), re.DOTALL | re.MULTILINE
    )


@pytest.mark.e2e
def test_the_recipes_are_short_and_run(tmp_path: Path, environment: dict[str, str]) -> None:
    recipes = blocks("recipes.md", "python")
    assert len(recipes) == 5 and all(len(recipe.splitlines()) < 30 for recipe in recipes)
    pages = ["\n".join(blocks(page, "python")) for page in ("typed.md", "records.md", "watching.md")]
    for text in [*recipes, *pages]:
        (tmp_path / "recipe.py").write_text(text)
        subprocess.run([sys.executable, "recipe.py", "file:app"], cwd=tmp_path, env=environment, check=True, timeout=60)


@pytest.mark.e2e
@pytest.mark.long
@pytest.mark.timeout(240)
def test_the_recipe_that_moves_to_a_cluster(tmp_path: Path, environment: dict[str, str]) -> None:
    (tmp_path / "app.py").write_text(blocks("recipes.md", "python")[-1])
    command = ["bash", "-euo", "pipefail", "-c", *blocks("recipes.md", "sh")]
    try:
        done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=180)
    finally:
        subprocess.run(["nokv", "cluster", "down", "--dir", "c"], cwd=tmp_path, env=environment, capture_output=True)
    assert done.returncode == 0, done.stdout + done.stderr
    assert [line for line in done.stdout.splitlines() if line.isdigit()] == ["1", "2"]


@pytest.mark.long(ci=True)
@pytest.mark.e2e
@pytest.mark.timeout(240)
def test_the_readme_runs(tmp_path: Path, environment: dict[str, str]) -> None:
    subprocess.run([sys.executable, "-c", block("python")], cwd=tmp_path, env=environment, check=True, timeout=60)
    try:
        done = subprocess.run(
            ["bash", "-euo", "pipefail", "-c", block("sh")],
            cwd=tmp_path,
            env=environment,
            capture_output=True,
            text=True,
            timeout=180,
        )
    finally:
        subprocess.run(["nokv", "cluster", "down", "--dir", "c"], cwd=tmp_path, env=environment, capture_output=True)
    assert done.returncode == 0, done.stdout + done.stderr
    assert re.search(r'(?m)^2\s+\{"name":"Grace","city":"Oslo"\}', done.stdout), done.stdout
