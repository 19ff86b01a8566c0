"""The records that describe a local cluster: ordinary dicts, whose keys are the fields of `--json`. Pure."""

from typing import TYPE_CHECKING, TypedDict, cast

from nokv.admin.maintenance.reports import NamedRegionRow, OperationRow, Overview, RootRow, StoreRow, Verdict
from nokv.api.hints import Hint

if TYPE_CHECKING:
    from nokv.admin.promotion.reports import Member


class ProcessRow(TypedDict):
    name: str
    role: str
    address: str
    metrics_address: str
    pid: int | None  # None unless it runs
    state: str
    workdir: str
    log: str


class EtcdStatus(TypedDict):
    endpoints: list[str]
    leader: str | None
    revision: int


class ClusterStatus(Verdict, total=False):
    """The fields of an `Overview` if the cluster has coordinators, and those about its processes if it is local."""

    healthy: bool
    next: list[Hint]
    root_leader: str | None
    lease_holder: str | None
    meta_roots: list[RootRow]
    stores: list[StoreRow]
    regions: list[NamedRegionRow]
    operations: list[OperationRow]
    directory: str
    processes: list[ProcessRow]
    coordinators: list[str]
    tls_dir: str | None
    etcd: EtcdStatus
    dashboard: dict[str, str]  # a link for each role


def as_status(overview: Overview) -> ClusterStatus:
    """Return the status of a cluster that is not local."""
    return cast(ClusterStatus, overview)


class DrillStepRow(TypedDict):
    expected: str
    state: str
    seen: str
    after_s: float | None


class DrillReport(TypedDict):
    fault: str
    process: str
    who: str
    state: str
    error: str
    steps: list[DrillStepRow]


class ReplicaDigest(TypedDict):
    digest: str
    keys: int
    bytes: int
    applied_index: int


class StageRow(TypedDict):
    name: str
    title: str
    ok: bool
    duration_s: float
    details: dict[str, object]  # Each stage names its own.


class RestartRow(TypedDict):
    name: str
    stage: str


class RunFacts(TypedDict, total=False):
    """The results that a demo or migration run has collected so far."""

    workdir: str
    cluster_dir: str
    source: str
    restarted: list[RestartRow]
    digest_before: str
    client_digest: str
    digests: dict[str, ReplicaDigest]  # by the name of the store
    membership_before: list[Member]
    membership_after: list[Member]


class RunReport(RunFacts):
    """The contents of summary.json."""

    title: str
    ok: bool
    error: str
    started_at: str
    duration_s: float
    stages: list[StageRow]
