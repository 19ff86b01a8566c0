"""Moves data that must not take part any more out of the way, into FOLDER/set-aside-TIME. Nothing is ever deleted.

Each machine of a cluster has a folder with the directories of its servers. If that folder was missing, the systemd unit
of release 0.8.0 created a whole local cluster in its place. When the real folder is later copied there, the machine's
store and meta-root find directories of their own names, which belong to the wrong cluster.
"""

import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from nokv.engine.directory.mode import read_mode
from nokv.engine.opening import open_frozen
from nokv.env.files import OsFiles
from nokv.errors import Corruption, Locked, ModeError, NotFound
from nokv.local.cluster import LocalCluster

LOCAL_NUMBERS = (1, 2, 3)
"""The ids of the meta-roots and stores of a local cluster with the default options."""


def set_aside(cluster: LocalCluster, directories: list[Path]) -> Path:
    """Stop the processes of a locked folder that use these directories, move those, and return their new place."""
    for record in reversed(cluster.records):
        if Path(record.workdir) in directories:
            cluster.stop(record.name)
    place = Path(tempfile.mkdtemp(prefix=time.strftime("set-aside-%Y%m%dT%H%M%S-"), dir=cluster.directory))
    for directory in directories:
        if directory.parent == cluster.directory:
            directory.rename(place / directory.name)
        else:  # It may be on another disk, where it has to stay.
            directory.rename(directory.with_name(f"{directory.name}.{place.name}"))
    return place


def undo_mistaken_start(cluster: LocalCluster, number: int, say: Callable[[str], None]) -> None:
    """Set aside what a local cluster has left in the locked folder of machine `number`.

    The machine's own directories are moved only if they belong to that cluster, because they may have been emptied by
    hand and rebuilt since. They are moved first, so that a call after an interruption still finds its evidence.
    """
    # A machine never has the meta-root of another number, so such a directory is the evidence.
    other_number = max(set(LOCAL_NUMBERS) - {number})  # Its meta-root is the last directory to be moved below.
    foreign_root = cluster.directory / f"meta-root-{other_number}"
    cluster_id = _local_cluster_id(foreign_root) if foreign_root.is_dir() else ""
    if not cluster_id:
        return

    roles = ("store", "meta-root")
    own = [cluster.directory / f"{role}-{number}" for role in roles]
    others = [cluster.directory / f"{role}-{other}" for role in roles for other in LOCAL_NUMBERS if other != number]
    wrong = [path for path in own if path.is_dir() and _cluster_id_in(path) == cluster_id]
    place = set_aside(cluster, wrong + [path for path in others if path.is_dir()])
    say(f"warning  a local cluster had been started in this folder by mistake. Its data is now in {place}")
    say("If other machines have met it and do not join, run `nokv cluster reset` on each that has no data yet")


def _local_cluster_id(workdir: Path) -> str:
    """Return the id of the cluster of this meta-root if all its members were on loopback, and otherwise ""."""
    from nokv.cluster.metaroot.directory import read_stopped

    try:
        state = read_stopped(str(workdir), OsFiles()).state
    except Locked as error:
        hint = f"a local cluster was started here by mistake. End its servers, which `pgrep -af {workdir.parent}` lists"
        raise Locked(str(error), hint=hint) from None
    except NotFound, ModeError, Corruption:
        return ""  # Whatever it is, it proves nothing.
    address_parts = (root.address.rpartition(":") for root in state.roots.values())
    hosts = [host for host, _, _ in address_parts]
    return state.cluster_id if len(hosts) > 1 and set(hosts) == {"127.0.0.1"} else ""


def _cluster_id_in(workdir: Path) -> str:
    """Return the id of the cluster to which the directory of a meta-root or a store belongs, or ""."""
    from nokv.cluster.multiraft.membership.directory import read_member
    from nokv.cluster.raftstore.meta.localmeta import LocalMeta

    if (member := read_member(str(workdir), OsFiles())) is not None:
        return member.cluster_id
    if not (workdir / "CURRENT").exists():  # Every database has this file.
        return ""
    with open_frozen(workdir, mode=read_mode(str(workdir), OsFiles()).mode) as db:
        meta = LocalMeta.find(db)
        return "" if meta is None else meta.identity().cluster_id
