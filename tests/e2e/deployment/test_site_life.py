"""A site lives through every event in the table of operations.md, beside a program that is never restarted."""

import json
import os
import re
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.helpers.site_hosts import ADMIN, SiteHosts, site_hosts
from tests.support.waiting import until

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.timeout(1500),
    pytest.mark.skipif(os.geteuid() != 0, reason="network namespaces need root"),
]

PROGRAM = """
import itertools, time, nokv
with nokv.connect("app") as db:
    for number in itertools.count():
        try:
            db.put(b"put %d" % number, b"yes")
            print("put", number, flush=True)
            with db.transaction() as txn:
                txn.put(b"txn %d" % number, txn.get(b"restored 7"))
            print("txn", number, flush=True)
        except (nokv.errors.Unavailable, nokv.errors.RetryError) as error:
            print("failed:", type(error).__name__, flush=True)
        time.sleep(0.1)
"""
FILL = "import nokv; db = nokv.open('data'); db.put_many((b'restored %d' % n, b'yes') for n in range(500)); db.close()"
KEYS = "import json, nokv; print(json.dumps([key.decode() for key, _ in nokv.connect('app', timeout_s=60).scan()]))"


@pytest.fixture
def site(tmp_path: Path) -> Iterator[SiteHosts]:
    with site_hosts(tmp_path, ["a", "b", "c", "d", "e", "web"]) as hosts:
        yield hosts


def acknowledged(site: SiteHosts) -> list[str]:
    return re.findall(r"^((?:put|txn) \d+)\n", site.read("program.log"), re.MULTILINE)


def await_progress(site: SiteHosts) -> None:
    before = len(acknowledged(site))
    until(lambda: any(key.startswith("txn") for key in acknowledged(site)[before + 2 :]), "the program commits")


def missing(site: SiteHosts) -> set[str]:
    """Return the acknowledged keys that a new program does not find."""
    expected = {*acknowledged(site), *(f"restored {number}" for number in range(500))}
    return expected - set(json.loads(site.run("web", f'python -c "{KEYS}"')))


def change(site: SiteHosts, line: str, *arrivals: tuple[str, str]) -> str:
    """Run one command on the administrator's machine, and copy and start the folders when it asks for that."""
    command = site.begin(ADMIN, line.format(**site.address).split(), "change.log")
    for name, machine in arrivals:
        asked = f"copy site/{name} to {site.address[machine]}"
        until(lambda asked=asked: asked in site.read("change.log") or command.poll() is not None, asked)
        assert command.poll() is None, site.read("change.log")
        if site.folders.get(machine) == name:
            site.shut_down(machine)
        else:
            site.wipe(machine)
        site.install(name, machine)
    return site.finish(command, "change.log")


def found_from_backup(site: SiteHosts) -> None:
    site.run(ADMIN, f'python -c "{FILL}"')
    site.run(ADMIN, "nokv backup create backups --db data")
    site.run(ADMIN, "nokv cluster init site --host {a} --host {b} --host {c} --source {client}".format(**site.address))
    site.copy("app", "web")
    site.copy("admin", ADMIN)
    for number, machine in enumerate("abc", 1):
        site.install(f"node-{number}", machine)
    assert site.read("a/systemctl.calls").split("\n")[-3:-1] == [
        "restart nokv-node-1.service",
        "enable nokv-node-1.service",
    ]
    until(lambda: len(site.status("admin").get("stores", ())) == 3, "the machines have founded the cluster")
    site.run(ADMIN, "nokv cluster restore backups --db site/source")


@pytest.mark.long(ci=True)
def test_a_site_lives_through_each_event_with_one_command(site: SiteHosts) -> None:
    found_from_backup(site)
    program = site.begin("web", ["python", "-c", PROGRAM], "program.log")
    await_progress(site)

    # A dead machine is replaced. The first run gives up, because nobody starts the new one, and the second continues.
    site.lose("c")
    replace = "nokv cluster replace site {c} --with {d}".format(**site.address)
    assert "would remove meta-root 3" in site.run(ADMIN, f"{replace} --dry-run")
    assert not (site.folder / ADMIN / "site/node-4").exists()
    assert "store 4 does not run" in site.run(ADMIN, f"{replace} --wait 2", code=5)
    change(site, replace, ("node-4", "d"))

    # A running machine is replaced, and stops by itself.
    change(site, "nokv cluster replace site {a} --with {e}", ("node-5", "e"))
    assert "has left the cluster" in site.await_end("a")
    await_progress(site)

    # An address is added again, and the last of the first machines is removed. Its meta-root moves to the new one.
    change(site, "nokv cluster add site --host {c}", ("node-6", "c"))
    change(site, "nokv cluster remove site {b}", ("node-6", "c"))
    site.await_end("b")
    await_progress(site)
    assert [store["id"] for store in site.await_health("admin")["stores"]] == [4, 5, 6]
    assert not missing(site)

    # The site is lost with its authority, and is made again from a folder that was copied on the first day.
    shutil.rmtree(site.folder / ADMIN / "site")
    site.run(ADMIN, "nokv cluster init site --from admin")
    folders = {machine: site.folders[machine] for machine in "cde"} | {"web": "app", ADMIN: "admin"}
    for machine, name in folders.items():
        (site.folder / machine / name / "ca.crt").write_text(site.read(f"{ADMIN}/site/ca.crt"))
    for machine, name in folders.items():
        site.copy(name, machine)
    site.await_health()

    # Two machines are lost. The last one has every write before this point, because the replicas are compared.
    safe = set(acknowledged(site))
    site.run(ADMIN, "nokv region check --db admin")
    site.lose("c")
    site.lose("d")
    refusal = site.run("e", "nokv cluster recover --db node-5", code=4)
    assert "loses:" in refusal and "not confirmed" in refusal
    recovery = site.run("e", "nokv cluster recover --db node-5 " + re.findall(r"--confirm \S+", refusal)[-1])
    assert "every write after that entry which only others had" in recovery
    doubtful = set(acknowledged(site)) - safe
    await_progress(site)
    assert "nothing on this machine needs a recovery" in site.run("e", "nokv cluster recover --db node-5")

    change(site, "nokv cluster replace site {c} --with {a}", ("node-7", "a"))
    change(site, "nokv cluster replace site {d} --with {b}", ("node-8", "b"))
    assert len(site.await_health()["meta_roots"]) == 3
    site.lose("e")  # Only the new machines can serve now.
    await_progress(site)
    assert missing(site) <= doubtful
    assert program.poll() is None, site.read("program.log")[-2000:]
