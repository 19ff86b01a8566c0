"""`nokv stats`: counters and sizes of a directory or of running processes."""

import json
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any

import click

from nokv.api.hints import Hint
from nokv.cli.output import emit, note, output_option, table
from nokv.cli.target import coordinators_of, current_admin, db_option, load_cluster, tls_option
from nokv.errors import Unavailable, UsageError

if TYPE_CHECKING:
    from nokv.local.cluster import ProcessRecord


@click.command()
@db_option("workdir", "directory", "coordinator", unless=("expvar",))
@click.option("--expvar", metavar="URL", help="Query one running process at http://METRICS_ADDR/debug/vars.")
@tls_option
@click.option("--no-region-metrics", is_flag=True, help="Omit the counters of individual regions.")
@output_option
def stats(
    workdir: str | None,
    expvar: str | None,
    directory: str | None,
    coordinator: tuple[str, ...],
    no_region_metrics: bool,
    output: str,
) -> None:
    """Print the internal counters and sizes of a directory, or of each process of a cluster."""
    if sum(target is not None for target in (workdir, expvar, directory, coordinator or None)) != 1:
        raise UsageError("stats needs one target", hint="give exactly one of --db and --expvar")
    payload: dict[str, Any]
    if workdir is not None:
        from nokv.backup.opening import open_directory

        with open_directory(workdir, write=False) as db:
            payload = {"source": "workdir", "workdir": workdir, "mode": db.mode, "stats": dict(db.stats())}
    elif expvar is not None:
        payload = {"source": "expvar", "url": expvar, "stats": _fetch(expvar)}
    elif directory is None or not (records := load_cluster(directory).records):
        from nokv.admin.maintenance import diagnostics

        found = current_admin(coordinators_of(coordinator, directory)).run(diagnostics.survey, diagnostics.stats)
        payload = {"source": "coordinator", **found}
    else:
        payload = {"source": "cluster", "directory": directory, **_of_processes(records)}
    if output == "table":
        for text in payload.get("missing", ()):
            note(f"warning  {text}")
    if no_region_metrics:
        payload["stats"] = _without_regions(payload["stats"])
    emit("stats", payload, output, lambda result: table(["name", "value"], _flat(result["stats"])))


def _of_processes(records: Sequence[ProcessRecord]) -> dict[str, Any]:
    """Ask the processes of a local cluster concurrently. Raise Unavailable if some run, and none of them answers."""
    from concurrent.futures import ThreadPoolExecutor

    with ThreadPoolExecutor(len(records)) as pool:
        asked = {record.name: pool.submit(_fetch, record.metrics_address) for record in records if record.is_running}
    answers = {}
    missing = [f"{record.name} does not run" for record in records if record.state == "dead"]
    for name, answer in asked.items():
        try:
            answers[name] = answer.result()
        except Unavailable as error:
            missing.append(f"{name}: {error}")
    if asked and not answers:
        raise Unavailable(f"no process answers; {missing[-1]}", hint=Hint("cluster status"))
    return {"stats": answers, "missing": missing}


def _fetch(address: str) -> dict[str, Any]:
    """Return the page /debug/vars of a process, given its URL or its metrics address."""
    import http.client
    import urllib.parse
    import urllib.request

    from nokv.server.addresses import is_loopback_host

    url = address if "://" in address else f"http://{address}"
    url = url if url.endswith("/debug/vars") else url.rstrip("/") + "/debug/vars"
    if not url.startswith(("http://", "https://")):
        raise UsageError(f"{address!r} is not an http address")
    try:
        # A proxy cannot reach the loopback addresses of this machine.
        is_local = is_loopback_host(urllib.parse.urlsplit(url).hostname or "")
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({} if is_local else None))
        with opener.open(url, timeout=5.0) as answer:
            found = json.loads(answer.read())
    except (OSError, http.client.HTTPException, ValueError) as error:
        hint = "was the process started with --metrics-addr?"
        raise Unavailable(f"no statistics from {url}: {error}", hint=hint) from None
    return dict(found)


def _without_regions(stats: Any) -> Any:
    if isinstance(stats, dict):
        return {name: _without_regions(value) for name, value in stats.items() if name not in ("regions", "groups")}
    return stats


def _flat(value: Any, prefix: str = "") -> Iterator[tuple[str, object]]:
    """Yield each leaf of nested statistics with its path, such as lsm.levels[0].bytes."""
    if isinstance(value, dict):
        for key, inner in value.items():
            yield from _flat(inner, f"{prefix}.{key}" if prefix else str(key))
    elif isinstance(value, list) and any(isinstance(item, (dict, list)) for item in value):
        for position, inner in enumerate(value):
            yield from _flat(inner, f"{prefix}[{position}]")
    else:
        yield prefix, value
