"""The processor time that the host of a virtual machine withholds from it, which Linux counts as "steal"."""

from dataclasses import dataclass
from pathlib import Path

STAT = Path("/proc/stat")


@dataclass(frozen=True, slots=True)
class Ticks:
    """The clock ticks of all processors since the machine started."""

    busy: int
    stolen: int


def read_ticks(stat: Path = STAT) -> Ticks | None:
    """Return the present counts, or None on a system that has none."""
    if not stat.exists():
        return None
    user, nice, system, _idle, _iowait, irq, softirq, steal = map(int, stat.read_text().split()[1:9])
    return Ticks(busy=user + nice + system + irq + softirq, stolen=steal)


def stolen_percent(first: Ticks, last: Ticks) -> float:
    """Return the stolen share of the time in which a processor had work to do.

    Idle time is left out, because nothing can be stolen from an idle processor. Otherwise a benchmark that waits, or
    that uses one of many cores, would hide what the host takes from it.
    """
    busy, stolen = last.busy - first.busy, last.stolen - first.stolen
    return 100 * stolen / (busy + stolen) if stolen else 0.0
