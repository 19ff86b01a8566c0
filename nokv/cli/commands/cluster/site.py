"""`nokv cluster init`: prepare the folders of a cluster on several machines.

A *site* is the directory with these folders and the list of the machines (`nokv.local.site`). A *node* is one machine
in that list, and its number is the id of its processes.
"""

from pathlib import Path
from typing import Any

import click

from nokv.cli.output import emit, note, output_option, quoted, table
from nokv.env.paths import local_path
from nokv.errors import PreconditionFailed
from nokv.local.cluster import LocalCluster
from nokv.local.site import META_ROOTS, Node, Site, edit_site, load_site, parse_machine, site_locked, write_site
from nokv.rpc.roles import Role

CLIENTS = {Role.WRITER: "your programs", Role.ADMIN: "administrators"}


@click.command()
@click.argument("directory", metavar="SITE", type=click.Path())
@click.option(
    "--host",
    "hosts",
    multiple=True,
    metavar="HOST[,zone=NAME][,advertise=HOST]",
    help="A machine of the cluster (repeatable). It listens on HOST, and the others call the advertised name.",
)
@click.option("--source", metavar="HOST[,advertise=HOST]", help="The machine that has the directory to be moved.")
@click.option("--replace", "replaced", metavar="HOST", help="Let the last --host take the place of this machine.")
@click.option("--remove", "removed", metavar="HOST", help="Take this machine out of the site.")
@click.option(
    "--from",
    "earlier",
    metavar="FOLDER",
    type=click.Path(),
    help="Make a lost SITE again, with the machines of the running cluster that this folder leads to.",
)
@output_option
def init(
    directory: str,
    hosts: tuple[str, ...],
    source: str | None,
    replaced: str | None,
    removed: str | None,
    earlier: str | None,
    output: str,
) -> None:
    """Write a folder for each machine of a cluster into SITE, and one each for programs and administrators.

    Each folder has a certificate and the addresses of the cluster. Copy it to its machine, and keep SITE/ca.key
    private. Repeat the command with another --host to add a machine. It never overwrites a key.

    This command changes only the folders. `nokv cluster add`, `replace` and `remove` also change the running cluster.
    """
    # 1. Load the site, or with --from read it from its running cluster. Change it, and write its folders.
    path = Path(local_path(directory))
    machines = [parse_machine(text, "--host") for text in hosts]
    origin = None if source is None else parse_machine(source, "--source")
    contact = None if earlier is None else Path(local_path(earlier))
    with site_locked(path, note):
        before = load_site(path)
        if contact is not None:
            before = _site_of_cluster(path, before, contact)
        gone = [removed] if removed else []
        site = edit_site(before, note, machines, source=origin, replaced=replaced, removed=gone)
        write_site(path, site, note, earlier=contact)

    # 2. List its folders. That of a client has no machine.
    folders = [
        {
            "path": str(path / name),
            "role": str(role),
            "host": machine and machine.host,
            "zone": machine and machine.zone,
        }
        for name, (role, machine) in site.folders.items()
    ]

    # 3. Say what remains to be done.
    if replaced is not None:
        steps = _replacement_steps(site, site.find(replaced))
    elif removed is not None:
        steps = [f"nokv cluster remove {quoted(path)} {quoted(removed)}  # unless it has left the cluster already"]
    elif contact is not None:
        steps = [
            f"nokv status --db {quoted(path / 'admin')}  # if ca.key was lost, first copy ca.crt into every folder"
        ]
    else:
        steps = _start_steps(before, site)
    emit("cluster-init", {"folders": folders, "next": steps}, output, _text)


def _site_of_cluster(path: Path, present: Site, contact: Path) -> Site:
    """Return the site of the running cluster that `contact` leads to. An existing site must have the same machines."""
    from nokv.local.changes import site_of_cluster
    from nokv.local.host import folder_admin

    running = folder_admin(LocalCluster.load(contact)).run(site_of_cluster)
    present_hosts = [node.machine.host for node in present.active]
    if present.nodes and present_hosts != [node.machine.host for node in running.active]:
        hint = "name a new directory, and put only ca.crt and ca.key into it"
        raise PreconditionFailed(f"{path} holds a site with other machines", hint=hint)
    return present if present.nodes else running


def _start_steps(before: Site, site: Site) -> list[str]:
    """Return the commands that start a new cluster, or the new and changed machines of an existing one."""
    # In an existing site, only the machines that differ are started. A new meta-root has to join the running ones.
    if before.nodes and (changed := [node for node in site.active if node not in before.nodes]):
        roots = {node.machine.number for node in before.nodes if node.has_meta_root}
        new_roots = [node for node in changed if node.has_meta_root and node.machine.number not in roots]
        if len(before.active) < META_ROOTS:  # The first machines must learn that regions get more replicas now.
            changed += [node for node in site.active if node not in changed]
        return [step for node in changed for step in _node_steps(node, joins=node in new_roots)]

    # A new or unchanged site starts all its machines, and then gets its data from the source.
    steps = [step for node in site.active for step in _node_steps(node, joins=False)]
    if site.source is None:
        return [*steps, "nokv cluster init SITE --source HOST  # a cluster grows from a directory, even an empty one"]
    return [*steps, f"nokv migrate run --db DATA --to source --leave  # on {site.source.host}"]


def _replacement_steps(site: Site, old: Node) -> list[str]:
    """Return the commands that move the meta-root and the replicas of the machine `old` to its successor."""
    new = site.successor_of(old)
    assert new is not None  # `edit_site` refuses to replace a machine that has been removed.
    leaves = [f"nokv root member remove {old.machine.number} --db admin"] if old.has_meta_root else []
    joins = _node_steps(new, joins=old.has_meta_root)
    return [
        *(leaves + joins if len(site.active) >= META_ROOTS else joins + leaves),  # The only meta-root cannot go first.
        f"nokv store replace {old.machine.number} --with {new.machine.number} --db admin",
    ]


def _node_steps(node: Node, *, joins: bool) -> list[str]:
    """Return the commands that start a machine. If its meta-root `joins` a running one, it is added first."""
    add = f"nokv root member add {quoted(f'{node.machine.number}={node.root_address}')} --db admin"
    start = f"nokv cluster up --db node-{node.machine.number}  # on {node.machine.host}"
    return [add, start] if joins else [start]


def _text(payload: dict[str, Any]) -> str:
    rows = [(row["path"], row["host"] or CLIENTS[row["role"]], row["zone"] or "-") for row in payload["folders"]]
    steps = "".join(f"\n  {command}" for command in payload["next"])
    return f"{table(['folder', 'for', 'zone'], rows)}\n\nCopy each folder to its machine, and run:{steps}"
