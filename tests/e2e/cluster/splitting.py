"""Splits the regions of a running cluster."""

from nokv.admin.core.system import connect_admin
from nokv.admin.maintenance import views
from nokv.admin.maintenance.split import split_region
from nokv.errors import NoKVError
from tests.support.waiting import until_resolved

KEYS = [b"%s/%04d" % (letter.encode(), number) for letter in "abcdefgh" for number in range(60)]


def leader_of(coordinators: list[str], key: bytes) -> str:
    """Return the name of the process that leads the key's region."""
    found: list[str] = []

    def waits_for() -> str:
        for region in connect_admin(coordinators).run(views.regions)["regions"]:
            inside = region["start_key"] <= key and (not region["end_key"] or key < region["end_key"])
            if inside and region["leader"] is not None:
                found.append(f"store-{region['leader']['store_id']}")
                return ""
        return f"the region of {key!r} has no leader"

    until_resolved(waits_for)
    return found[-1]


def split(coordinators: list[str], border: bytes) -> str:
    """Try to split at `border`. Return the error, or an empty string if a region begins there."""
    try:
        connect_admin(coordinators, wait_s=30.0).run(split_region, border)
    except NoKVError as error:
        return "" if "begins there already" in str(error) else str(error)
    return ""
