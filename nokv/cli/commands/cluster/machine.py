"""`nokv cluster install | reset`: commands that run on one machine of a site, with its folder."""

import os
from pathlib import Path

import click

from nokv.cli.commands.cluster.local import dir_option
from nokv.cli.confirm import ask_name, confirm_option, name_of
from nokv.cli.output import note
from nokv.env.paths import exists
from nokv.errors import UsageError
from nokv.local.cluster import LocalCluster
from nokv.local.machine import check_owner
from nokv.rpc.folder import MEMBERS_FILE, SITE_FILE, Members, write_members


@click.command()
@dir_option
def install(directory: str) -> None:
    """Install the systemd unit of a machine's folder, and start it. Run this as root.

    The servers run as the owner of the folder, with this Python. Repeat the command after an upgrade or a move.
    """
    from nokv.local.units import install_unit

    click.echo(f"installed {install_unit(LocalCluster.load(directory), note)}")


@click.command()
@dir_option
@confirm_option
def reset(directory: str, confirm: str) -> None:
    """Make a folder of a site forget its cluster, so that it can join or found another. With SITE, all its folders.

    A machine's servers are stopped, and their data is moved to FOLDER/set-aside-TIME. Nothing is deleted. If a majority
    of the machines is reset, their cluster stops.
    """
    from nokv.local.leftovers import set_aside

    path = Path(directory)
    is_site = exists(path / SITE_FILE)
    folders = [file.parent for file in sorted(path.glob(f"*/{MEMBERS_FILE}"))] if is_site else [path]
    described = [LocalCluster.load(folder) for folder in folders]
    for machine in described:
        if machine.outside is None or machine.promotion is not None:
            raise UsageError(f"{machine.directory} is no folder of `nokv cluster init`")
        check_owner(machine)
    if any(machine.records for machine in described):
        effect = f"The servers of {directory} stop, and begin without their data next time."
        ask_name(name_of(directory), confirm, effect)
    for machine in described:
        if machine.records:
            with machine.locked(wait=True):
                machine.stop_all()
                workdirs = [Path(record.workdir) for record in machine.records if os.path.isdir(record.workdir)]
                note(f"the data is now in {set_aside(machine, workdirs)}")
        write_members(machine.directory, Members())
    click.echo(f"{directory} belongs to no cluster")
