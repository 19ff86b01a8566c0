"""The arguments with which a member has opened the directory, and the kinds of maintainers."""

import enum
from typing import NamedTuple

from nokv.engine.options import EngineOptions
from nokv.engine.sst.options import LsmOptions
from nokv.env.files import OsFiles
from nokv.env.ports import Clock


class MaintainerKind(enum.IntEnum):
    """The values of the control page's word HELPER."""

    MEMBER = 0
    HELPER = 1
    LIMITED_HELPER = 2  # it has inherited hard resource limits


class Setup(NamedTuple):
    """The arguments with which a member opens the directory. `files` has the directory open."""

    path: str
    files: OsFiles
    clock: Clock
    options: EngineOptions
    lsm_options: LsmOptions
    in_process: bool = False  # this member runs the maintainer on threads of its own, and starts no helper
    families: tuple[str, ...] = ()  # a new database gets these at once, which needs no maintainer
    for_cache: bool = False  # only a cache writes through this member
