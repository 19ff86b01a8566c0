"""`nokv cluster install` and the commands beside its unit, under a real systemd."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.helpers.systemd_host import USER, SystemdHost, can_boot, systemd_host
from tests.support.waiting import until

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.long(ci=False),
    pytest.mark.skipif(not can_boot(), reason="needs root, systemd and cgroup2"),
]
UNIT = "nokv-node-1.service"
INSTALL = "nokv cluster install --db node-1"
GIVE_AWAY = f"chown -R {USER}: node-1"


@pytest.fixture
def host(tmp_path: Path) -> Iterator[SystemdHost]:
    with systemd_host(tmp_path / "host") as booted:
        yield booted


def prepare(host: SystemdHost, machines: int = 1) -> None:
    hosts = " ".join(f"--host 127.0.0.{number}" for number in range(1, machines + 1))
    host.run(f"nokv cluster init site {hosts} --source 127.0.0.9; cp -r site/node-* .")


def servers_in_unit(host: SystemdHost) -> set[int]:
    """Return the pids of the servers, after checking that three of them run, and only in the unit."""
    servers = host.servers()
    assert list(servers.values()) == [UNIT] * 3
    return set(servers)


def test_the_machine_runs_through_reloads_and_a_power_cut(host: SystemdHost) -> None:
    prepare(host)
    host.run(f"{GIVE_AWAY}; {INSTALL}")
    first = servers_in_unit(host)
    host.run(INSTALL)
    assert servers_in_unit(host) == first
    assert not host.run(f"find node-1 ! -user {USER} ! -name members.json")

    def await_reloads(count: int) -> None:
        logs = list((host.root / "srv/node-1").glob("*.log"))
        until(lambda: [log.read_text().count("SIGHUP") for log in logs] == [count] * 3, "every server has reloaded")

    host.run(f"systemctl restart {UNIT}; systemctl reload {UNIT}")
    await_reloads(1)

    # A server that is only starting gets the signal once it can handle it.
    host.run("nokv cluster stop store-1 --db node-1; nokv cluster start store-1 --db node-1 --no-wait", user=USER)
    started = servers_in_unit(host)
    host.run(f"systemctl reload {UNIT}")
    await_reloads(2)
    assert servers_in_unit(host) == started

    host.power_off()
    host.power_on()
    servers_in_unit(host)


def test_install_says_why_the_machine_does_not_run(host: SystemdHost) -> None:
    prepare(host)
    refusal = host.run(f"chown {USER}: node-1; {INSTALL}", code=5)
    assert "Permission denied" in refusal and "chown -R" in refusal and " runs as " not in refusal

    # The unit keeps running if only its store cannot start.
    refusal = host.run(f"{GIVE_AWAY}; touch node-1/store-1; {INSTALL}", code=5)
    assert "store-1 stopped while starting" in refusal and " runs as " not in refusal
    assert " runs as " in host.run(f"rm node-1/store-1; {INSTALL}")
    servers_in_unit(host)


def test_install_uses_no_unit_that_the_user_can_edit(host: SystemdHost) -> None:
    prepare(host)
    host.run(f"{GIVE_AWAY}; sed -i '1d; s/^Description=.*/Description=Edited/' node-1/{UNIT}")
    host.run(f"systemctl enable /srv/node-1/{UNIT}")  # This links the folder's copy into systemd's directory.
    assert "are not installed" in host.run(f"umask 0; {INSTALL}")
    assert host.run(f"stat -c '%F %U %a' /etc/systemd/system/{UNIT}") == "regular file root 644\n"
    assert host.run(f"systemctl show --value -p Description {UNIT}") == "NoKV machine 1\n"
    assert host.run("readlink /etc/systemd/system/*.wants/*") == f"/etc/systemd/system/{UNIT}\n"


def test_every_command_starts_the_servers_in_the_unit(host: SystemdHost) -> None:
    prepare(host)
    host.run(GIVE_AWAY)
    host.run("nokv cluster up --db node-1 --detach", user=USER)
    host.run(INSTALL)
    before = servers_in_unit(host)
    host.run("nokv cluster up --db node-1 --detach --auto-split 100", user=USER)
    assert len(servers_in_unit(host) - before) == 1 and "--auto-split 100" in host.run("ps -e -ww -o args=")

    for name in ("store-1", "coordinator-1", "meta-root-1"):
        host.run(f"nokv cluster stop {name} --db node-1", user=USER)
    host.run("nokv cluster start meta-root-1 --db node-1; nokv cluster up --db node-1", user=USER)
    servers_in_unit(host)

    host.run("nokv cluster down --db node-1", user=USER)
    until(lambda: host.run(f"systemctl is-active {UNIT} || true") == "inactive\n", "the unit has ended")
    assert "systemctl restart nokv-node-1" in host.run("nokv cluster up --db node-1 --detach", user=USER, code=4)
    assert not host.servers()


def test_a_recovery_leaves_the_servers_in_the_unit(host: SystemdHost) -> None:
    prepare(host, machines=3)
    host.run(f"{GIVE_AWAY}; {INSTALL}; nokv cluster up --db node-2 --detach; nokv cluster up --db node-3 --detach")
    until(lambda: "3 of 3 stores up" in host.run("nokv status --db site/admin || true"), "the cluster is founded")
    host.run("""python -c 'import nokv; nokv.open("data").close()'; nokv put greeting hello --db data""")
    host.run("nokv migrate run --db data --to site/source --leave")
    cluster_id = json.loads((host.root / "srv/site/admin/members.json").read_text())["cluster_id"]

    host.run("nokv cluster down --db node-2; nokv cluster down --db node-3")
    before = servers_in_unit(host)
    host.run(f"nokv cluster recover --db node-1 --confirm {cluster_id}", user=USER)
    assert not servers_in_unit(host) & before
    assert host.run("nokv get greeting --db site/admin").strip() == "hello"
