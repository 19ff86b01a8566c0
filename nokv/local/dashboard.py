"""The dashboard as one more process of a local cluster. `nokv cluster down` stops it with the others."""

from pathlib import Path

from nokv.local.cluster import DASHBOARD, LocalCluster, ProcessRecord, free_ports


def tokens_file(cluster: LocalCluster) -> Path:
    return cluster.directory / "dashboard.tokens"


def seed_of(cluster: LocalCluster) -> str | None:
    """Return the promoted directory that store 1 serves, or None if the cluster started empty."""
    seeds = (Path(record.workdir) for record in cluster.role("store") if record.id == 1)
    return next((str(seed) for seed in seeds if seed.is_dir() and seed.parent != cluster.directory), None)


def start_dashboard(cluster: LocalCluster, *, drills: bool) -> ProcessRecord:
    """Start the dashboard and wait until it serves. If it runs with other options, restart it on the same port."""
    cluster.check_has_coordinator()
    if not cluster.role(DASHBOARD):
        address, metrics = (f"127.0.0.1:{port}" for port in free_ports(2))
        log = cluster.new_log(DASHBOARD)
        cluster.records.append(ProcessRecord(DASHBOARD, DASHBOARD, 1, address, metrics, str(cluster.directory), log))
    record = cluster.get(DASHBOARD)

    arguments = ["dashboard", "--dir", str(cluster.directory), "--tokens", str(tokens_file(cluster))]
    arguments += ["--addr", record.address, "--metrics-addr", record.metrics_address]
    arguments += ["--drills"] if drills else []
    if cluster.tls_dir:
        cluster.issue_certificates()
        arguments += ["--tls-dir", str(Path(cluster.tls_dir) / DASHBOARD)]
    if arguments != record.arguments:
        record.arguments = arguments
        cluster.stop(DASHBOARD)
    return record if record.is_running else cluster.start(DASHBOARD)
