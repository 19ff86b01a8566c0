"""The session of docs/guide/shell.md on the cluster of examples/shop. `record_shell.py` shows its first parts."""

import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from random import Random
from uuid import UUID

import nokv
from examples.shop.shop import Order, Shop
from nokv.local.cluster import LocalCluster
from tests.e2e.helpers.commands import ok
from tests.support.terminal import Terminal

COLUMNS = 110
REPORT = """
import select, sys, nokv
with nokv.connect(sys.argv[1]) as db, db.snapshot() as snapshot:
    snapshot.family("orders").count()
    takings = db.family("takings").typed(key=(str, int), value=int)
    key = min(takings)
    print("ready", flush=True)
    while not select.select([sys.stdin], [], [], 0.005)[0]:
        takings[key]
"""
"""A client that holds a snapshot and reads one key again and again, until its standard input is closed."""


@contextmanager
def shop_cluster(folder: Path) -> Iterator[str]:
    """Fill a shop with orders and pictures, promote it, and yield the address of its cluster."""
    rng = Random(1)
    with nokv.open(folder / "data") as db:
        shop = Shop(db)
        for customer in ("adda", *("grace", "edsger", "grace") * 100):
            shop.place(UUID(bytes=rng.randbytes(16), version=4), Order(customer=customer, item="tea", cents=450))
            shop.bill_one()
        media = db.family("media", create=True)
        for number in range(100):
            media.put(b"photo:%d" % number, rng.randbytes(200_000))
            media.put(b"thumb:%d" % number, rng.randbytes(30_000))
    ok("migrate", "init", "--db", folder / "data")
    # The recorded terminals have a home folder of their own, so they would not find the certificate for the address.
    options = ("--meta-roots", 1, "--stores", 1, "--no-tls", "--detach")
    ok("cluster", "up", "--db", folder / "c", "--seed", folder / "data", *options)
    cluster = LocalCluster.load(folder / "c")
    try:
        yield cluster.coordinator_addresses[0]
    finally:
        cluster.stop_all()


def record_shop(folder: Path, address: str) -> list[str]:
    """Type the session into two terminals, and return its parts. Keys are copied from the screen, as a user would."""
    with (
        Terminal(folder, "nokv_shell.main", address, columns=COLUMNS, rows=40) as terminal,
        Terminal(folder, "nokv_shell.main", address, columns=COLUMNS) as second,
    ):
        run = terminal.run
        search = [run("families"), run("use orders"), run("describe"), run("scan --index customer adda")]
        number = re.findall(r"[0-9a-f-]{36}", search[-1])[0]
        second.begin("tail --family orders")
        second.expect("following")
        correction = [
            run("\\writemode on"),
            run(f"patch {number} customer=ada cents=4.50"),
            run(f"patch {number} customer=ada"),
            run("index add orders sales item cents"),
            run('count --index sales --start ("tea", 400)'),
            run("check"),
        ]
        arrival = second.expect(r"[0-9:]+  put .*\n").rstrip()
        second.press("\x03")
        second.expect("cancelled")
        (folder / "report.py").write_text(REPORT)
        report = [sys.executable, str(folder / "report.py"), address]
        with subprocess.Popen(report, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as client:
            assert client.stdout is not None and client.stdout.readline() == b"ready\n"
            trouble = [second.run("hot"), second.run("blockers"), second.run("du")]
    return ["\n".join(part) for part in (search, correction, [arrival], trouble)]
