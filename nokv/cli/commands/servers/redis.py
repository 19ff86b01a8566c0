"""`nokv redis`, also installed as `nokv-redis`: serve a directory or a cluster to clients of Redis."""

import os
import shutil
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

import nokv
from nokv.cli.commands.servers.options import certificate_options, log_level_option, metrics_option
from nokv.cli.main import LazyGroup
from nokv.cli.output import emit, output_option
from nokv.cli.target import Target, cluster_tls_option, coordinators_of, current_tls_dir, db_option
from nokv.errors import UsageError
from nokv.rpc.tls import Tls, load_tls, split_address
from nokv.server.config import configurable
from nokv.server.daemon import run_daemon, run_loop
from nokv.server.directory import gateway_directory
from nokv.server.options import DaemonOptions, tls_of

if TYPE_CHECKING:
    from nokv.gateways.redis.server.database import Database

KIB = 1 << 10
MIB = 1 << 20
TIB = 1 << 40
CLUSTER_TIMEOUT_S = 15.0
SUBCOMMANDS = {
    "import": (".servers.redis_transfer:import_", "Import an RDB file, or all data of a running Redis."),
    "export": (".servers.redis_transfer:export", "Write an RDB file, or send all keys to a running Redis."),
    "commands": (".servers.redis:commands", "List the commands that are supported, and those that are refused."),
}


@configurable("redis")
@click.group("redis", cls=LazyGroup, lazy=SUBCOMMANDS, invoke_without_command=True)
@click.option(
    "--addr",
    metavar="HOST:PORT",
    default="127.0.0.1:6379",
    show_default=True,
    help="Listen for Redis clients on this address.",
)
@db_option("workdir", "directory", "coordinator", env=False, note="A missing directory is created.")
@click.option("--raft-config", "--config", "config", type=click.Path(), help="Serve the cluster of this topology file.")
@click.option(
    "--scope",
    "--addr-scope",
    type=click.Choice(["host", "docker"]),
    default="host",
    help="Use the host or the Docker addresses of that file.",
)
@click.option(
    "--appendfsync",
    type=click.Choice(["everysec", "always"]),
    default="everysec",
    show_default=True,
    help="Sync a directory's log once a second, or before every reply.",
)
@click.option(
    "--cache-mib",
    type=click.IntRange(1),
    default=128,
    show_default=True,
    help="Size of a directory's block cache, in MiB. It holds decoded values that are read again.",
)
@click.option(
    "--maxmemory",
    metavar="SIZE",
    default="0",
    help="Limit the data to this size, such as 10gb. A cluster remembers the limit.",
)
@click.option(
    "--maxmemory-policy",
    metavar="POLICY",
    default="noeviction",
    show_default=True,
    help="Which keys to evict at that limit, as in Redis, such as allkeys-lru.",
)
@click.option(
    "--requirepass",
    envvar="NOKV_REDIS_PASSWORD",
    help="Require this password from clients.  [env: NOKV_REDIS_PASSWORD]",
)
@click.option(
    "--notify-keyspace-events",
    "events",
    default="",
    metavar="LETTERS",
    help="Publish these classes of keyspace events, as in Redis, such as KEA.",
)
@click.option(
    "--maxclients",
    "--max-connections",
    "maxclients",
    type=click.IntRange(1),
    default=10_000,
    show_default=True,
    help="Maximum number of open connections.",
)
@click.option(
    "--sentinel-name",
    metavar="NAME",
    default="mymaster",
    show_default=True,
    help="The master name that clients of Sentinel ask for.",
)
@click.option(
    "--announce-addr",
    metavar="HOST:PORT",
    help="Give clients of Sentinel this address, if they reach --addr through another.",
)
@click.option("--tls-dir", type=click.Path(), help="Require TLS, with ca.crt, tls.crt and tls.key from this directory.")
@certificate_options
@click.option("--no-client-certificates", is_flag=True, help="Accept TLS clients that have no certificate.")
@cluster_tls_option
@click.option("--insecure-listen", is_flag=True, help="Allow listening without TLS on an address other than loopback.")
@metrics_option
@log_level_option(help="Log messages of at least this level to stderr.")
def redis(
    addr: str,
    workdir: str | None,
    coordinator: tuple[str, ...],
    directory: str | None,
    config: str | None,
    scope: str,
    appendfsync: str,
    cache_mib: int,
    maxmemory: str,
    maxmemory_policy: str,
    requirepass: str | None,
    events: str,
    maxclients: int,
    sentinel_name: str,
    announce_addr: str | None,
    no_client_certificates: bool,
    **common: Any,
) -> None:
    """Serve a directory or a cluster to clients of Redis.

    \b
    Example:
      nokv redis --db data
      nokv redis --db 127.0.0.1:2379 --addr 127.0.0.1:6380
    """
    if click.get_current_context().invoked_subcommand is not None:
        return
    from nokv.gateways.redis.core.settings import EVICTION_POLICIES, Settings, parse_events, parse_size
    from nokv.gateways.redis.server.listener import RedisServer, listening_context

    # 1. Check the options that have the syntax of Redis.
    target = _target(workdir, coordinator, directory, config, scope)
    if (letters := parse_events(events)) is None:
        raise UsageError(f"--notify-keyspace-events {events} has an unknown letter", hint="use those of Ag$lshzxtnKE")
    if (disk_bytes_max := parse_size(maxmemory)) is None:
        raise UsageError(f"--maxmemory {maxmemory} is not a size", hint="such as 500mb or 10gb")
    if maxmemory_policy not in EVICTION_POLICIES:
        raise UsageError(f"--maxmemory-policy {maxmemory_policy} is unknown", hint=", ".join(EVICTION_POLICIES))

    # 2. Load two identities: one for the Redis clients, and one for the calls to the cluster.
    tls_files = [common.pop(name) for name in ("tls_dir", "cert_file", "key_file", "ca_file")]
    identity = tls_of(*tls_files, client_certificates=not no_client_certificates)
    cluster_tls = None if target.workdir else load_tls(current_tls_dir())
    options = DaemonOptions.settle(
        addr,
        tls=identity,
        other_tls={"cluster": cluster_tls},
        workdir=target.workdir,
        max_connections=maxclients,
        **common,
    )
    if no_client_certificates and not requirepass and not common["insecure_listen"]:
        raise UsageError("--no-client-certificates would admit every client", hint="add --requirepass")
    tls = listening_context(options.tls, checks_clients=not no_client_certificates) if options.tls else None

    # 3. Collect the settings that clients see with CONFIG GET, and serve until a signal arrives.
    settings = Settings(
        password=os.fsencode(requirepass or ""),
        appendfsync=appendfsync,
        events=letters,
        clients_max=options.limits.connections_max,
    )
    settings.disk_bytes_max = disk_bytes_max
    settings.eviction_policy = maxmemory_policy
    settings.sentinel_name = os.fsencode(sentinel_name)
    settings.announced_address = split_address(announce_addr, "--announce-addr") if announce_addr else None

    async def serve() -> None:
        with gateway_directory(target.workdir):
            database = open_database(target, tls_dir=cluster_tls, cache_mib=cache_mib)
        server = RedisServer(database, addr, settings, tls)
        await run_daemon(
            server,
            lambda: f"redis addr={server.address}",
            options,
            waits_for=server.unready_reason,
            refused=server.shutdown,
        )

    run_loop(serve())


@click.command()
@output_option
def commands(output: str) -> None:
    """List the commands that are supported, and those of Redis 7.0 that are refused.

    \b
    Example:
      nokv redis commands
    """
    from nokv.gateways.redis.commands.registry import install_commands
    from nokv.gateways.redis.core.table import UNSUPPORTED, every_command

    install_commands()
    groups: dict[str, list[str]] = {}
    for group, usage in sorted((command.group, command.usage) for command in every_command()):
        groups.setdefault(group, []).append(usage)
    refused = sorted(name.decode().upper() for name in UNSUPPORTED)
    text = "\n".join("\n  ".join([title, *lines]) for title, lines in [*groups.items(), ("refused", refused)])
    emit("redis_commands", {"supported": groups, "refused": refused}, output, lambda _: text)


def open_database(target: Target, *, tls_dir: str | Tls | None = None, cache_mib: int = 128) -> Database:
    """Open the Redis data of a directory or a cluster. It is always stored in the plain family."""
    from nokv.gateways.redis.server.cluster import ClusterDatabase
    from nokv.gateways.redis.server.database import DirectoryDatabase

    if target.family is not None:
        raise UsageError("Redis data is stored in the plain family", hint="leave --family out")
    if target.workdir is None:
        from nokv.client import connect_async

        tls_dir = tls_dir or current_tls_dir()
        return ClusterDatabase(connect_async(target.coordinators, timeout_s=CLUSTER_TIMEOUT_S, tls_dir=tls_dir))
    from nokv.backup.opening import require_readable

    require_readable(target.workdir, write=True)
    disk_bytes = _disk_bytes(target.workdir) or TIB  # A file system that reports no size is taken to be large.
    db = nokv.open(
        target.workdir,
        sync_interval_ms=1000,
        block_cache_bytes=cache_mib * MIB,
        # This matters only for table format 2, where a get would otherwise unpack 48 KiB of zstd.
        compression="lz4",
        # With few false positives, a get rarely reads a table that lacks its key.
        bloom_bits=24,
        # A client's read can wait at the disk behind a whole sync, so each sync is kept small.
        file_sync_bytes=4 * MIB,
        # A Redis write reads its key first, which consults each table of level 0, so those are few and large. On a
        # small disk, both sizes shrink to fit into the space that is reserved for a full disk.
        write_buffer_bytes=min(max(disk_bytes // 16, MIB), 48 * MIB),
        wal_segment_bytes=min(max(disk_bytes // 64, 256 * KIB), 16 * MIB),
        l0_files_trigger=8,
        l0_files_slow=16,
    )
    return DirectoryDatabase(db)


def _disk_bytes(workdir: str) -> int:
    """Return the size of the file system that holds a directory, or that will hold it once it is created."""
    path = Path(workdir).absolute()
    return shutil.disk_usage(next(folder for folder in (path, *path.parents) if folder.exists())).total


def _target(
    workdir: str | None, coordinators: tuple[str, ...], directory: str | None, config: str | None, scope: str
) -> Target:
    """Return the one directory or cluster that --db or the topology file `config` names."""
    if sum(map(bool, (workdir, coordinators or config, directory))) > 1:
        raise UsageError("--db and --raft-config exclude each other", hint="give one of them")
    if workdir:
        return Target(workdir, coordinators=[])
    if config and not coordinators:  # An address on the command line wins over that of the file.
        from nokv.local.topology import load_scoped

        coordinators = (load_scoped(config, scope).coordinator.addr,)
    if not (addresses := coordinators_of(coordinators, directory)):
        raise UsageError("nothing to serve", hint="--db DIRECTORY, --db HOST:PORT or --raft-config FILE")
    return Target(workdir=None, coordinators=addresses)
