"""`nokv migrate plan` checks whether a directory can be promoted. It changes no byte and no mtime.

Each kind of blocker has a name, so that a program can act on it:
  locked                another process has the directory open for writing
  mode-preparing        a promotion was interrupted: run init again
  mode-seeded, mode-cluster    the directory is already promoted
  incompatible-mode     the mode file is damaged or from a newer version
  recovery-incoherent   the manifest, a table or the log cannot be recovered
  local-catalog         region records exist although the directory is standalone
  incompatible-state    a family whose name a store needs for itself holds data, or a declared one is left behind
  comparator            the keys have their own order (nokv.compat.plyvel), but a cluster orders them by their bytes
  oversized             a cluster could not read some keys or values

A *promotion* turns a standalone directory into the first store of a cluster. A *blocker* is a reason that forbids it.
"""

import shlex
from collections.abc import Container, Sequence
from dataclasses import asdict, dataclass, field
from typing import TYPE_CHECKING

from nokv.admin.promotion.checkpoint import check_checkpoint_name
from nokv.admin.promotion.inspect import open_for_reading
from nokv.admin.promotion.oversize import check_sizes
from nokv.admin.promotion.seed import check_seed_names
from nokv.api.hidden import RECORDS_FAMILY
from nokv.cluster.keyspace import FIRST_PROMOTED_ID
from nokv.engine.directory.contents import require_directory
from nokv.engine.directory.lock_owner import is_shared
from nokv.engine.directory.mode import CLUSTER, PREPARING, SEEDED, read_mode
from nokv.engine.server_api import declared_families
from nokv.env.files import OsFiles
from nokv.env.ports import Files
from nokv.errors import Busy, Locked, ModeError, NoKVError, NotFound, UsageError

if TYPE_CHECKING:
    from nokv.engine.db import DB

CLUSTER_FAMILIES = ("lock", "write", "default")  # A store keeps the data of transactions in these.
LOCAL_FAMILY = "local"  # A store keeps its own metadata here, such as its regions.
ORDER_FAMILY = "plyvel.order"  # It holds data only if the keys have a plyvel comparator.
_BLOCKING_MODES = {
    PREPARING: "a promotion of this directory was interrupted",
    SEEDED: "this directory is already promoted",
    CLUSTER: "this directory already serves in a cluster",
}


@dataclass(slots=True, frozen=True)
class Blocker:
    name: str
    detail: str
    hint: str = ""


@dataclass(slots=True)
class Plan:
    """Says whether the directory can be promoted, and what blocks it. `next` is the command to run now."""

    workdir: str
    mode: str
    eligible: bool = False
    blockers: list[Blocker] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    next: str = ""
    local_catalog_regions: list[int] = field(default_factory=list)
    families_left_behind: list[str] = field(default_factory=list)
    """Named families that hold data and that the cluster will not serve."""
    families: list[str] = field(default_factory=list)
    """Named families that the cluster will serve."""
    sequence: int = 0
    """The sequence number of the directory's last write."""

    def as_dict(self) -> dict[str, object]:
        return asdict(self)


def plan(
    workdir: str, *, files: Files | None = None, leave_behind: Sequence[str] = (), earlier: Plan | None = None
) -> Plan:
    """Check a directory without changing it. Raises NotFound if it does not exist, and OSError if it cannot be read.

    `leave_behind` names families that stay in this directory and are not served by the cluster. If an `earlier`
    plan has accepted the same data, its sizes are not checked or warned about again.
    """
    files = files if files is not None else OsFiles()
    require_directory(files, workdir)

    # 1. Look for the blockers that keep the directory from being opened. Each of them ends the check.
    try:
        mode = read_mode(workdir, files).mode
    except NoKVError as error:
        return _finish(Plan(workdir, "unknown", blockers=[Blocker("incompatible-mode", str(error), error.hint)]))
    answer = Plan(workdir, mode)
    if mode in _BLOCKING_MODES:
        hint = f"nokv migrate status --db {shlex.quote(workdir)}"
        answer.blockers.append(Blocker(f"mode-{mode}", _BLOCKING_MODES[mode], hint))
        return _finish(answer)
    if not _lock_is_free(workdir, files):
        detail = "another process has the directory open"
        answer.blockers.append(Blocker("locked", detail, "stop the program that writes it; its writes must end first"))
        return _finish(answer)

    # 2. Collect all other blockers: files whose names a promotion needs, and unsuitable data.
    try:
        check_checkpoint_name(workdir, files)
        check_seed_names(workdir, files)
    except UsageError as error:
        answer.blockers.append(Blocker("incompatible-state", str(error), error.hint))
    _look_inside(answer, files, leave_behind, earlier)
    _judge_families(answer, leave_behind)
    return _finish(answer)


def families_to_promote(db: DB, leave_behind: Sequence[str]) -> list[str]:
    """Return the named families of an open directory that its cluster will serve, and the hidden one."""
    left = {ORDER_FAMILY, *leave_behind} - {RECORDS_FAMILY}
    return [name for name in named_families(db) if name not in left]


def named_families(db: DB) -> list[str]:
    """Return the families that a store does not use for itself, including the hidden one with the declarations."""
    return sorted(name for name, number in db._stored_families().items() if number >= FIRST_PROMOTED_ID)


def _lock_is_free(workdir: str, files: Files) -> bool:
    """Return True if no process has the directory open for writing."""
    path = f"{workdir}/LOCK"
    if is_shared(workdir):
        return False
    if not files.exists(path):
        return True
    try:
        files.lock(path, shared=True).release()
    except BlockingIOError:
        return False
    return True


def _look_inside(answer: Plan, files: Files, leave_behind: Sequence[str], earlier: Plan | None) -> None:
    """Open the directory, and add its families, its sequence, and the blockers and warnings of its data to `answer`."""
    try:
        with open_for_reading(answer.workdir, answer.mode, files) as db:
            # 1. Find the `foreign` families, which hold a user's data under a name that a store needs.
            answer.local_catalog_regions = store_regions(db)
            foreign = [name for name in CLUSTER_FAMILIES if family_in_use(db, name)]
            if not answer.local_catalog_regions and family_in_use(db, LOCAL_FAMILY):
                foreign.append(LOCAL_FAMILY)
            renames = [_rename_command(answer.workdir, name, db.families()) for name in foreign]

            # 2. Divide the named families into those that are promoted and those that stay behind.
            promoted = families_to_promote(db, leave_behind)
            answer.families = [name for name in promoted if name != RECORDS_FAMILY]
            left = [name for name in named_families(db) if name not in promoted]
            declared_left = declared_families(db, left)
            answer.families_left_behind = [name for name in left if family_in_use(db, name)]
            unknown = [name for name in leave_behind if name not in left]
            answer.warnings += [
                f"--leave-behind {name} has no effect: there is no such named family" for name in unknown
            ]

            # 3. Check the sizes, unless an earlier plan has accepted the same data.
            answer.sequence = db.sequence
            is_checked = earlier is not None and earlier.eligible and earlier.sequence == db.sequence
            too_large, warnings = ("", []) if is_checked else check_sizes(db, promoted)
    except (Locked, Busy) as error:
        answer.blockers.append(Blocker("locked", str(error), error.hint))
        return
    except ModeError as error:
        answer.blockers.append(Blocker("incompatible-mode", str(error), error.hint))
        return
    except NoKVError as error:
        hint = error.hint or "restore the directory from a copy; nothing was changed"
        answer.blockers.append(Blocker("recovery-incoherent", str(error), hint))
        return

    # 4. Turn the findings into blockers.
    if answer.local_catalog_regions:
        detail = f"region records exist in a standalone directory: {answer.local_catalog_regions}"
        answer.blockers.append(Blocker("local-catalog", detail, "this was a store's directory: restore its MODE.json"))
    if foreign:
        detail = f"a store needs the names of these families, which hold data: {', '.join(foreign)}"
        hint = "restore its MODE.json" if answer.local_catalog_regions else " && ".join(renames)
        answer.blockers.append(Blocker("incompatible-state", detail, hint))
    if declared_left:
        detail = f"a declared family cannot be left behind, because its indexes would not: {', '.join(declared_left)}"
        hint = "promote it too, or copy it to another directory and drop it here"
        answer.blockers.append(Blocker("incompatible-state", detail, hint))
    if too_large:
        hint = "store them elsewhere, or split them over several keys, and delete these"
        answer.blockers.append(Blocker("oversized", too_large, hint))
    answer.warnings += warnings


def _rename_command(workdir: str, name: str, taken: Container[str]) -> str:
    """Return a command that gives the family a name that is not `taken`."""
    new = f"app_{name}"
    while new in taken:
        new += "_"
    return f"nokv migrate rename-family {name} {new} --db {shlex.quote(workdir)}"


def _judge_families(answer: Plan, leave_behind: Sequence[str]) -> None:
    """Add a blocker for keys with an order of their own, and a warning about the data that is left behind."""
    if ORDER_FAMILY in answer.families_left_behind and ORDER_FAMILY not in leave_behind:
        option = " ".join(f"--leave-behind {shlex.quote(name)}" for name in answer.families_left_behind)
        detail = "its keys have an order of their own (a plyvel comparator); a cluster orders keys by their bytes"
        hint = (
            "copy them into a plain directory with the program that knows the order, "
            f"or leave the data behind: nokv migrate init --db {shlex.quote(answer.workdir)} {option}"
        )
        answer.blockers.append(Blocker("comparator", detail, hint))
    if left := [name for name in answer.families_left_behind if name in leave_behind]:
        answer.warnings.append(
            f"left behind in this directory, not replicated and not readable through the cluster: {', '.join(left)}"
        )


def family_in_use(db: DB, name: str) -> bool:
    """Return True if the family exists and has a key."""
    try:
        family = db.family(name)
    except NotFound:
        return False
    return next(iter(family.scan(limit=1)), None) is not None


def store_regions(db: DB) -> list[int]:
    """Return the region ids in the family `local` (docs/internals/formats/localmeta.md), without decoding the records.

    A program that uses this name may have keys such as "region/eu-west1". Text has no zero byte, unlike the ids.
    """
    if not family_in_use(db, LOCAL_FAMILY):
        return []
    # The key of a region is "region/" and its id in 8 bytes, of which the first is zero.
    keys = db.family(LOCAL_FAMILY).scan(prefix=b"region/\0", values=False)
    return [int.from_bytes(key[-8:], "big") for key in keys if len(key) == len(b"region/") + 8]


def _finish(answer: Plan) -> Plan:
    """Fill in the verdict and the next command."""
    answer.eligible = not answer.blockers
    if answer.eligible:
        answer.next = f"nokv migrate init --db {shlex.quote(answer.workdir)} --store 1 --region 1 --peer 101"
        answer.next += "".join(f" --leave-behind {shlex.quote(name)}" for name in answer.families_left_behind)
    elif answer.mode == PREPARING:
        answer.next = f"nokv migrate init --db {shlex.quote(answer.workdir)}"
    elif answer.mode == SEEDED:
        answer.next = f"nokv serve --workdir {shlex.quote(answer.workdir)} --store-id ID --coordinator-addr HOST:PORT"
    else:
        answer.next = answer.blockers[0].hint or f"nokv migrate status --db {shlex.quote(answer.workdir)}"
    return answer
