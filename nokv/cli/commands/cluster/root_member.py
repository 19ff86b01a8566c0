"""`nokv root member list | add | replace | remove`: change the members of the meta-root."""

import click

from nokv.admin.maintenance.reports import RootMembers
from nokv.admin.maintenance.root_members import change_member, members_now
from nokv.cli.commands.cluster.root import root_options
from nokv.cli.confirm import ask_name, confirm_option, dry_run_option, wants_name
from nokv.cli.main import LazyGroup
from nokv.cli.output import emit, output_option, table
from nokv.cli.target import POSITIVE, current_admin, current_folder, parse_peers
from nokv.errors import UsageError

COMMANDS = {
    "list": (".cluster.root_member:list_", "List the members with their roles and log positions."),
    "add": (".cluster.root_member:add", "Add a member."),
    "replace": (".cluster.root_member:replace", "Replace a member with a new directory or machine."),
    "remove": (".cluster.root_member:remove", "Remove a member."),
}


@click.group(cls=LazyGroup, lazy=COMMANDS)
def member() -> None:
    """List or change the members of the meta-root. It normally has 1, 3 or 5."""


def _run(
    addresses: list[str], output: str, action: str, member_text: str = "", *, dry_run: bool = False, confirm: str = ""
) -> None:
    """Carry out a subcommand on the member ID or ID=HOST:PORT, and print the members as they are afterwards.

    `action` is the name of the subcommand, and `addresses` are those of the meta-root."""
    # 1. Parse the member. `list` names none, which leaves the id at 0.
    node_id, address = 0, ""
    if "=" in member_text:
        [(node_id, address)] = parse_peers((member_text,), "ID=HOST:PORT").items()
    elif member_text.isdecimal() and int(member_text) > 0:
        node_id = int(member_text)
    elif member_text:
        raise UsageError(f"{member_text!r} is not ID=HOST:PORT")

    # 2. Make the change. One that drops a member is confirmed first, with the effect that a dry run reports.
    admin = current_admin()
    done = ""
    if action in ("replace", "remove") and not dry_run and wants_name(confirm):
        effect = admin.run(change_member, addresses, action, node_id, address, dry_run=True)
        ask_name(f"meta-root-{node_id}", confirm, f"{effect}. Its copy of the cluster metadata will no longer be used.")
    if action != "list":
        done = admin.run(change_member, addresses, action, node_id, address, dry_run=dry_run)

    # 3. Print the members. "next" is the command that starts a new one, which differs if the cluster runs from the
    # folders of several machines.
    expected = (node_id, address) if action in ("add", "replace") and not dry_run else None
    payload: RootMembers = {**admin.run(members_now, addresses, expected=expected), "done": done}
    if payload["next"] and (folder := current_folder()) is not None and folder.outside is not None:
        payload["next"] = f"nokv cluster up --db node-{node_id}  # on its machine"
    elif payload["next"] and admin.tls is not None:
        payload["next"] += " --tls-dir ITS_CERTIFICATE"
    emit("root-member", payload, output, _text)


def _text(payload: RootMembers) -> str:
    rows = [
        (
            row["node_id"],
            row.get("address", "-"),
            "voter" if row.get("voter") else "learner",
            "yes" if row["node_id"] == payload["leader_id"] else "",
            row.get("match_index", "-"),
            "yes" if row.get("active") else "no",
        )
        for row in payload["members"]
    ]
    lines = [payload["done"]] if payload["done"] else []
    lines.append(table(["node", "address", "role", "leads", "log", "heard"], rows))
    if payload["next"]:
        lines.append(f"next: {payload['next']}")
    return "\n".join(lines)


@click.command("list")
@root_options
@output_option
def list_(addresses: list[str], output: str) -> None:
    """List the members as the leader sees them: address, role, log position, and whether each is responding."""
    _run(addresses, output, "list")


@click.command()
@click.argument("member_text", metavar="ID=HOST:PORT")
@root_options
@dry_run_option
@output_option
def add(member_text: str, addresses: list[str], dry_run: bool, output: str) -> None:
    """Add a member. Then start it with an empty directory: it receives the log, and votes once it has caught up."""
    _run(addresses, output, "add", member_text, dry_run=dry_run)


@click.command()
@click.argument("member_text", metavar="ID[=HOST:PORT]")
@root_options
@dry_run_option
@output_option
@confirm_option
def replace(member_text: str, confirm: str, addresses: list[str], dry_run: bool, output: str) -> None:
    """Replace a member with a new directory, at the same address or at another one.

    A member that has lost its disk does not need this. Start it with an empty directory, and it is rebuilt.
    """
    _run(addresses, output, "replace", member_text, dry_run=dry_run, confirm=confirm)


@click.command()
@click.argument("node_id", type=POSITIVE, metavar="ID")
@root_options
@dry_run_option
@output_option
@confirm_option
def remove(node_id: int, confirm: str, addresses: list[str], dry_run: bool, output: str) -> None:
    """Remove a member. This is refused if the remaining live members would not form a majority."""
    _run(addresses, output, "remove", str(node_id), dry_run=dry_run, confirm=confirm)
