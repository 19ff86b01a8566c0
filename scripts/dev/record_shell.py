"""Record the sessions of the docs: type into `nokv-shell` on a terminal, and keep what its screen shows.

python -m scripts.dev.record_shell            print the session
python -m scripts.dev.record_shell --write    and put it into the pages
"""

import argparse
import json
import re
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import nokv
from nokv.local.cluster import LocalCluster
from scripts.dev.record_shop import record_shop, shop_cluster
from tests.support.terminal import PROMPT, ROOT, Terminal

GUIDE, DESIGN = ROOT / "docs/guide/shell.md", ROOT / "docs/internals/command_design.md"
BLOCK = re.compile(r"(?<=```console\n).*?(?=\n```)", re.DOTALL)
NAMES = ("Ada", "Grace", "Edsger", "Barbara")


@contextmanager
def shell_on_data(folder: Path, columns: int) -> Iterator[Terminal]:
    """Run the shell on a directory with 10,000 users. If it starts a cluster, that is stopped at the end."""
    with nokv.open(folder / "data") as db:
        db.put_many(
            {b"user:%04d" % n: json.dumps({"name": NAMES[n % 4], "credit": 100}).encode() for n in range(10_000)}
        )
    try:
        with Terminal(folder, "nokv_shell.main", "data", columns=columns, rows=50) as terminal:
            yield terminal
    finally:
        if (folder / "data.cluster" / "cluster.json").exists():
            LocalCluster.load(folder / "data.cluster").stop_all()


def record(terminal: Terminal) -> list[str]:
    """Type the session into the terminal, and return its parts. The guide shows the first, and DESIGN the third."""
    run = terminal.run
    banner = terminal.expect(rf"{PROMPT}\Z").rpartition("\n")[0]
    directory = ["$ nokv-shell data", banner]
    directory += map(run, ("scan user: --limit 3", "scan | grep -c Grace", "get user:42", "\\why"))
    promotion = [
        run("migrate plan"),
        run("migrate", ("How many", "3\r"), ("Make a backup", "y\r"), ("Type data", "data\r")),
        run("status"),
    ]
    split = [
        run("\\writemode on"),
        run("region split --key user:5000"),
        run("begin"),
        run('put user:0000 {"name": "Ada", "credit": 70}'),
        run('put user:9999 {"name": "Barbara", "credit": 130}'),
        run("commit"),
        run("explain get user:0042"),
    ]
    leader = re.findall(r"store (\d) at", split[-1])[-1]
    loss = [
        run(f"cluster kill store-{leader}"),
        run("get user:0000"),
        run('put user:0001 {"name": "Grace", "credit": 90}'),
        run("status"),
    ]
    recovery = [
        run(f"cluster start store-{leader}"),
        run("watch --until healthy status"),
        run("region check"),
        run("get user:0001"),
    ]
    terminal.begin("\\top")
    top = terminal.expect(r"\Atop.*user:5000")
    terminal.press("q")
    return ["\n".join(part) for part in (directory, promotion, split, loss, recovery, [top])]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--write", action="store_true")
    parser.add_argument("--columns", type=int, default=80)
    wishes = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="") as folder, shell_on_data(Path(folder), wishes.columns) as terminal:
        directory, _, split, *_ = record(terminal)
    with tempfile.TemporaryDirectory(prefix="") as folder, shop_cluster(Path(folder)) as address:
        search, correction, *_ = record_shop(Path(folder), address)
    print("\n\n".join([directory, search, correction, split]))
    if wishes.write:
        write_blocks(GUIDE, [directory, search, correction])
        write_blocks(DESIGN, [split])


def write_blocks(page: Path, blocks: list[str]) -> None:
    page.write_text(BLOCK.sub(lambda _: blocks.pop(0), page.read_text("utf-8")), "utf-8")


def blocks_of(page: Path) -> list[str]:
    return BLOCK.findall(page.read_text("utf-8"))


if __name__ == "__main__":
    main()
