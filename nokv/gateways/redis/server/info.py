"""The sections of INFO, with the fields that monitoring tools read."""

import os
import platform
import resource
import sys
import time
from typing import Any

import nokv
from nokv.env import platform as system
from nokv.gateways.redis.core.settings import REDIS_VERSION
from nokv.gateways.redis.core.subscriptions import CHANNEL, PATTERN, SHARD
from nokv.gateways.redis.server.gateway import Gateway
from nokv.gateways.redis.storage import layout
from nokv.gateways.redis.storage.sizes import Quota


def sections(server: Gateway, quota: Quota) -> dict[str, dict[str, Any]]:
    """Return the sections of INFO. Any thread may call this, so it copies the state that the event loop changes."""
    state, settings, totals = server.state, server.settings, server.totals
    clients, commands = list(server.clients.values()), server.command_stats()
    usage, uptime_s = resource.getrusage(resource.RUSAGE_SELF), int(time.monotonic() - server.began_s)
    peak_bytes = usage.ru_maxrss * system.MAXRSS_UNIT_BYTES
    resident_bytes = system.resident_bytes() or peak_bytes

    # `used_memory` is what `maxmemory` limits: a directory's disk space, or the size of a cluster's keys. A cluster
    # without a limit records no size, so it reports the memory of this process.
    used_bytes, bytes_max, policy = resident_bytes, quota.bytes_max, quota.policy
    if server.space is not None:
        used_bytes, bytes_max, policy = server.space.used_bytes(), settings.disk_bytes_max, settings.eviction_policy
    elif server.quota is not None and bytes_max:
        used_bytes = server.quota.used_bytes()

    kinds = [topic[:1] for topic in list(state.subscriptions.listeners)]  # The first byte of a topic is its kind.
    now = server.sample()
    earlier = next(iter(list(server.samples)), now)  # The rates are averages since the oldest sample.
    elapsed_s = max(now.time_s - earlier.time_s, 0.1)
    return {
        "Server": {
            "redis_version": REDIS_VERSION,
            "redis_mode": "standalone",
            "nokv_version": nokv.__version__,
            "nokv_formats": ",".join(f"redis-v{number}" for number in range(1, layout.VERSION + 1)),
            "nokv_backend": "cluster" if state.has_peers else "directory",
            "os": f"{platform.system()} {platform.release()} {platform.machine()}",
            "arch_bits": sys.maxsize.bit_length() + 1,  # with the sign bit
            "process_id": os.getpid(),
            "run_id": server.run_id,
            "tcp_port": settings.port,
            "server_time_usec": time.time_ns() // 1000,
            "uptime_in_seconds": uptime_s,
            "uptime_in_days": uptime_s // 86_400,
        },
        "Clients": {
            "connected_clients": len(clients),
            "maxclients": settings.clients_max,
            "client_recent_max_input_buffer": max((len(client.parser) for client in clients), default=0),
            "client_recent_max_output_buffer": max((len(client.output) for client in clients), default=0),
            "blocked_clients": sum(client.wait is not None for client in clients),
            "tracking_clients": len(server.tracker.sessions),
            "pubsub_clients": sum(bool(client.topics) for client in clients),
        },
        "Memory": {
            **_sizes(
                used_memory=used_bytes, used_memory_rss=resident_bytes, used_memory_peak=max(peak_bytes, used_bytes)
            ),
            **_sizes(used_memory_lua=sum(lua.used_bytes for lua in list(state.scripts.idle))),
            **_sizes(maxmemory=bytes_max),
            "used_memory_dataset": used_bytes,
            "number_of_cached_scripts": len(state.scripts),
            "maxmemory_policy": policy,
            "mem_fragmentation_ratio": f"{resident_bytes / max(used_bytes, resident_bytes):.2f}",
        },
        "Persistence": {
            "loading": 0,
            "rdb_changes_since_last_save": state.changes,
            "rdb_bgsave_in_progress": 0,
            "rdb_last_save_time": server.saved_s,
            "rdb_last_bgsave_status": "ok",
            "aof_enabled": 1,
            "aof_rewrite_in_progress": 0,
            "aof_last_write_status": "err" if (state.refusal or "").startswith("MISCONF") else "ok",
        },
        "Stats": {
            "total_connections_received": totals["connections_accepted"],
            "total_commands_processed": now.commands,
            "instantaneous_ops_per_sec": round((now.commands - earlier.commands) / elapsed_s),
            "total_net_input_bytes": now.input_bytes,
            "total_net_output_bytes": now.output_bytes,
            "instantaneous_input_kbps": f"{(now.input_bytes - earlier.input_bytes) / elapsed_s / 1024:.2f}",
            "instantaneous_output_kbps": f"{(now.output_bytes - earlier.output_bytes) / elapsed_s / 1024:.2f}",
            "rejected_connections": totals["connections_rejected"],
            "expired_keys": state.expired_keys,
            "evicted_keys": state.evicted_keys,
            "keyspace_hits": state.stats.hits,
            "keyspace_misses": state.stats.misses,
            "pubsub_channels": kinds.count(CHANNEL),
            "pubsub_patterns": kinds.count(PATTERN),
            "pubsubshard_channels": kinds.count(SHARD),
            "total_error_replies": totals["errors_total"],
            "nokv_conflicts": server.database.conflicts,
        },
        "Replication": {"role": "master", "connected_slaves": 0, "master_repl_offset": 0},
        "CPU": {"used_cpu_sys": f"{usage.ru_stime:.6f}", "used_cpu_user": f"{usage.ru_utime:.6f}"},
        "Commandstats": {
            f"cmdstat_{name}": f"calls={calls},usec={ns // 1000},usec_per_call={ns / 1000 / max(calls, 1):.2f},"
            f"rejected_calls={rejected},failed_calls={failed}"
            for name, (calls, ns, rejected, failed) in commands.items()
        },
        "Errorstats": {f"errorstat_{code}": f"count={count}" for code, count in sorted(server.errors.items())},
        "Cluster": {"cluster_enabled": 0},
    }


def _sizes(**sizes: int) -> dict[str, Any]:
    """Return two fields for each size: NAME in bytes, and NAME_human in MiB."""
    return {
        label: value
        for name, size in sizes.items()
        for label, value in ((name, size), (f"{name}_human", f"{size / (1 << 20):.2f}M"))
    }
