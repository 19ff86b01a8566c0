"""Finds the part of a leader's log that its members still need. Pure.

A member that gets a snapshot needs the entries after it. If they are truncated meanwhile, it gets another snapshot, and
beside enough writes it never catches up. So every user of `multiraft` truncates no further than `needed_index`, until
its log reaches a bound of its own.
"""

from nokv.cluster.raft.progress import Progress, ProgressState
from nokv.cluster.raft.state import MemberState


def needed_index(state: MemberState, first_index: int, exported_index: int | None = None) -> int | None:
    """Return the highest index up to which the log may be truncated, or None if no member needs any of it.

    `first_index` is the first entry in the log. `exported_index` is that of a snapshot that is being made or waits to
    be sent. A member that is down does not count.
    """
    if state.leader != state.id:
        return None
    needs = []
    for member_id, progress in state.progress.items():
        if member_id != state.id and _is_served(progress):
            # Unless the member follows the log, `match` may be far too low, and `next` is the better estimate.
            index = progress.match if progress.state is ProgressState.REPLICATE else progress.next - 1
            if index + 1 >= first_index:
                needs.append(index)
            elif exported_index is not None and exported_index + 1 >= first_index:
                needs.append(exported_index)
    return min(needs, default=None)


def awaits_member(state: MemberState, first_index: int) -> bool:
    """Return True if a member of this leader is down, and may still be able to catch up from the log.

    A new leader does not know how far such a member has come. It assumes the end of its own log at the election.
    """
    return state.leader == state.id and any(
        member_id != state.id and not _is_served(progress) and progress.next >= first_index
        for member_id, progress in state.progress.items()
    )


def _is_served(progress: Progress) -> bool:
    """Return True if the member follows the log, answers, or installs a snapshot, during which it is silent."""
    follows = progress.state is ProgressState.REPLICATE
    return follows or progress.restoring or progress.recent_active or progress.was_active
