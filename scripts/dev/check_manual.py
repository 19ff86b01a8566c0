"""Run pyright on the Python examples of the manual. `make lint` calls this.

The blocks of one page continue each other, so each page becomes one module, in which every line keeps its number. On
the pages in `SEPARATE`, each block is a program of its own. In the tutorial, one that begins with a comment such as
`# bank.py` gets that name, so that others can import it.
"""

import doctest
import json
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

from reference import EXAMPLES, SETUP

ROOT = Path(__file__).resolve().parents[2]
SEPARATE = {"recipes.md", "tutorial.md", "etcd.md"}
REFERENCE_HEAD = f"""# pyright: reportUnusedExpression=false
{SETUP}
address = cluster = ""
"""
_BLOCK = re.compile(r"^```python\n(.*?)^```$", re.DOTALL | re.MULTILINE)
_FILE_NAME = re.compile(r"\s*# (\w+\.py)\n")


def modules(page: Path) -> Iterator[str]:
    """Yield the source of each program on a page."""
    text, source = page.read_text(), ""
    for block in _BLOCK.finditer(text):
        source += "\n" * (text.count("\n", 0, block.start(1)) - source.count("\n")) + block[1]
        if page.name in SEPARATE:
            yield source
            source = ""
    if source:
        yield source


def examples() -> Iterator[tuple[str, str]]:
    """Yield the origin and the source of each example."""
    for page in [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]:
        for source in modules(page):
            yield str(page.relative_to(ROOT)), source
    for text, name in {text: name for name, text in EXAMPLES.items()}.items():
        statements = "".join(each.source for each in doctest.DocTestParser().get_examples(text))
        yield f"api_examples.txt, {name}", REFERENCE_HEAD + statements


def main() -> int:
    pages: dict[str, str] = {}
    with tempfile.TemporaryDirectory() as folder:
        for origin, source in examples():
            own_name = _FILE_NAME.match(source) if origin.endswith("tutorial.md") else None
            name = own_name[1] if own_name else f"example_{len(pages)}.py"
            pages[name] = origin
            Path(folder, name).write_text(source)
        Path(folder, "pyrightconfig.json").write_text(json.dumps({"extraPaths": [str(ROOT)]}))
        command = [sys.executable, "-m", "pyright", "--outputjson", "--pythonpath", sys.executable]
        report = json.loads(subprocess.run(command, cwd=folder, stdout=subprocess.PIPE, check=False).stdout)
    errors = [found for found in report["generalDiagnostics"] if found["severity"] == "error"]
    for error in errors:
        print(f"{pages[Path(error['file']).name]}:{error['range']['start']['line'] + 1}: {error['message']}")
    print(f"{len(errors)} errors in {report['summary']['filesAnalyzed']} examples of the manual")
    return 1 if errors or report["summary"]["filesAnalyzed"] != len(pages) else 0


if __name__ == "__main__":
    sys.exit(main())
