"""Checks that imports point down the layers shown in docs/internals/architecture.md.

Python imports are read with `ast`, and `cimport` lines are read as text.
"""

import ast
import functools
import graphlib
import re
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from tests.project.layers import ROWS

ROOT = Path(__file__).resolve().parents[1]

GROUPS = ("_ext", "admin", "cluster", "gateways")  # Each part of these packages has its own place in the rows.
ROW = {folder: number for number, row in enumerate(ROWS) for folder in row}

# `import nokv` is the engine's public face; `nokv.connect` reaches the client only when it is called.
PUBLIC = "engine"

# The files that may use asyncio and grpc. Everything else can be driven by a test or a simulator without either.
NETWORK = frozenset({"grpc", "asyncio"})
NETWORK_FILES = frozenset(
    {
        "nokv/admin/core/admin.py",
        "nokv/admin/core/loop.py",
        "nokv/admin/core/system.py",
        "nokv/aio/opening.py",
        "nokv/aio/scan.py",
        "nokv/aio/db.py",
        "nokv/aio/threads.py",
        "nokv/aio/transaction_calls.py",
        "nokv/aio/watch.py",
        "nokv/backup/cluster_scans.py",
        "nokv/backup/cluster_tail.py",
        "nokv/backup/transfer/cluster.py",
        "nokv/cache/memoize/memo.py",
        "nokv/cli/commands/cluster/locks.py",
        "nokv/cli/commands/data/bench_cluster.py",
        "nokv/cli/commands/servers/readiness.py",
        "nokv/cli/commands/servers/redis_transfer.py",
        "nokv/cli/commands/servers/reindexing.py",
        "nokv/cli/commands/servers/upgrading.py",
        "nokv/client/bulk.py",
        "nokv/client/cluster_backend.py",
        "nokv/client/counters.py",
        "nokv/client/declarations.py",
        "nokv/client/direct.py",
        "nokv/client/reserving.py",
        "nokv/client/engines/etcd_members.py",
        "nokv/client/engines/tikv.py",
        "nokv/client/load.py",
        "nokv/client/loop_thread.py",
        "nokv/client/routing/attempt.py",
        "nokv/client/routing/batches.py",
        "nokv/client/routing/coordinators.py",
        "nokv/client/routing/deadlines.py",
        "nokv/client/routing/followers.py",
        "nokv/client/routing/locator.py",
        "nokv/client/routing/pacing.py",
        "nokv/client/routing/sender.py",
        "nokv/client/routing/succession.py",
        "nokv/client/routing/throttle.py",
        "nokv/client/routing/timestamp_stream.py",
        "nokv/client/transport.py",
        "nokv/client/txn/attempts.py",
        "nokv/client/txn/claims.py",
        "nokv/client/txn/commit.py",
        "nokv/client/txn/feed.py",
        "nokv/client/txn/finishing.py",
        "nokv/client/together.py",
        "nokv/client/txn/listings.py",
        "nokv/client/txn/oracle.py",
        "nokv/client/txn/readpoint.py",
        "nokv/client/txn/reads.py",
        "nokv/client/txn/steps.py",
        "nokv/client/txn/versions.py",
        "nokv/client/wait_clock.py",
        "nokv/client/watch.py",
        "nokv/cluster/clients/coordinator.py",
        "nokv/cluster/clients/dating.py",
        "nokv/cluster/clients/reachability.py",
        "nokv/cluster/coordinator/discovery.py",
        "nokv/cluster/coordinator/introductions.py",
        "nokv/cluster/coordinator/campaign.py",
        "nokv/cluster/coordinator/follower.py",
        "nokv/cluster/coordinator/ids.py",
        "nokv/cluster/coordinator/node.py",
        "nokv/cluster/coordinator/signal.py",
        "nokv/cluster/coordinator/timestamps.py",
        "nokv/cluster/coordinator/server.py",
        "nokv/cluster/coordinator/service.py",
        "nokv/cluster/metaroot/client.py",
        "nokv/cluster/metaroot/membership.py",
        "nokv/cluster/metaroot/node.py",
        "nokv/cluster/metaroot/server.py",
        "nokv/cluster/metaroot/service.py",
        "nokv/cluster/multiraft/endpoint.py",
        "nokv/cluster/multiraft/snapshot_stream.py",
        "nokv/cluster/multiraft/stream.py",
        "nokv/cluster/multiraft/transport.py",
        "nokv/cluster/raftstore/control/cleaner.py",
        "nokv/cluster/raftstore/control/cut_off.py",
        "nokv/cluster/raftstore/control/heartbeats.py",
        "nokv/cluster/raftstore/control/offers.py",
        "nokv/cluster/raftstore/control/progress.py",
        "nokv/cluster/raftstore/control/registrar.py",
        "nokv/cluster/raftstore/control/stale_peers.py",
        "nokv/cluster/raftstore/control/stalls.py",
        "nokv/cluster/raftstore/locks/outcomes.py",
        "nokv/cluster/raftstore/locks/reaper.py",
        "nokv/cluster/raftstore/node.py",
        "nokv/cluster/raftstore/operations/joiner.py",
        "nokv/cluster/raftstore/operations/members.py",
        "nokv/cluster/raftstore/operations/merger.py",
        "nokv/cluster/raftstore/operations/publisher.py",
        "nokv/cluster/raftstore/operations/splitter.py",
        "nokv/cluster/raftstore/peer_stores.py",
        "nokv/cluster/raftstore/replica/timestamp_gate.py",
        "nokv/cluster/raftstore/service/activity.py",
        "nokv/cluster/raftstore/service/admin.py",
        "nokv/cluster/raftstore/service/errors.py",
        "nokv/cluster/raftstore/service/explain.py",
        "nokv/cluster/raftstore/service/kv.py",
        "nokv/cluster/raftstore/service/reply_buffer.py",
        "nokv/cluster/raftstore/tasks.py",
        "nokv/cluster/raftstore/upkeep.py",
        "nokv/compat/langgraph.py",
        "nokv/compat/zarr.py",
        "nokv/dashboard/client.py",
        "nokv/dashboard/drills.py",
        "nokv/dashboard/server.py",
        "nokv/dashboard/service.py",
        "nokv/env/joined.py",
        "nokv/env/waiting.py",
        "nokv/env/pacing.py",
        "nokv/gateways/etcd/front/json_gateway.py",
        "nokv/gateways/etcd/front/snapshot.py",
        "nokv/gateways/etcd/member/bootstrap.py",
        "nokv/gateways/etcd/member/membership.py",
        "nokv/gateways/etcd/member/node.py",
        "nokv/gateways/etcd/member/peers.py",
        "nokv/gateways/etcd/member/questions.py",
        "nokv/gateways/etcd/member/renewals.py",
        "nokv/gateways/etcd/member/snapshots.py",
        "nokv/gateways/etcd/server.py",
        "nokv/gateways/etcd/services/auth.py",
        "nokv/gateways/etcd/services/cluster.py",
        "nokv/gateways/etcd/services/duplex.py",
        "nokv/gateways/etcd/services/gate.py",
        "nokv/gateways/etcd/services/long_reads.py",
        "nokv/gateways/etcd/services/maintenance.py",
        "nokv/gateways/etcd/services/watch.py",
        "nokv/gateways/grpc/cluster.py",
        "nokv/gateways/grpc/health.py",
        "nokv/gateways/grpc/server.py",
        "nokv/gateways/grpc/service.py",
        "nokv/gateways/redis/server/cluster.py",
        "nokv/gateways/redis/server/connection.py",
        "nokv/gateways/redis/server/database.py",
        "nokv/gateways/redis/server/gateway.py",
        "nokv/gateways/redis/server/listener.py",
        "nokv/gateways/redis/server/peers.py",
        "nokv/gateways/redis/server/position_saver.py",
        "nokv/gateways/redis/server/quota.py",
        "nokv/gateways/redis/server/space.py",
        "nokv/gateways/redis/server/sweeper.py",
        "nokv/gateways/redis/server/waiting.py",
        "nokv/local/etcd.py",
        "nokv/local/etcd_status.py",
        "nokv/rpc/blocking.py",
        "nokv/rpc/callers.py",
        "nokv/rpc/forks.py",
        "nokv/rpc/http2/calls.py",
        "nokv/rpc/http2/channel.py",
        "nokv/rpc/http2/connection.py",
        "nokv/rpc/http2/dial.py",
        "nokv/rpc/http2/secure.py",
        "nokv/rpc/http2/server.py",
        "nokv/rpc/http2/web.py",
        "nokv/rpc/threads.py",
        "nokv/rpc/transport.py",
        "nokv/server/cold_reads.py",
        "nokv/server/cooldowns.py",
        "nokv/server/daemon.py",
        "nokv/server/partition.py",
    }
)

# These use an `Admin` without being procedures: its own code, a real port, and programs that run in real time.
NO_PROCEDURES = (
    "nokv/admin/core/",
    "nokv/cli/",
    "nokv/dashboard/",
    "nokv/local/host.py",
    "nokv/local/promote/host.py",
)
# The simulator runs these procedures, which need processes and folders.
ON_A_MACHINE = frozenset(
    {f"nokv/local/{name}.py" for name in ("changes", "recovery", "restart", "restore")}
    | {f"nokv/local/promote/{name}.py" for name in ("destination", "goal", "pins", "run", "source", "verify")}
)
REAL_PORTS = frozenset(
    {"nokv.admin.core.system", "nokv.local.host", "nokv.local.processes", "nokv.local.promote.host"}
    | {"shutil", "socket", "subprocess"}
)
OWN_MACHINE = re.compile(
    r"^(OsFiles|Supervisor|open|open_directory|nokv\.connect|LocalCluster\.(create|describe_new|load|prepare_directory))$"
    r"|\b(cluster|folder|running)\.(exclusive|kill|launching|locked|reload|save|start|stop|wait_ready)(_all)?$"
    r"|^os\.path\.l?exists$|\.(glob|mkdir|unlink)$"
)
OWN_TIME = re.compile(r"\bsleep$|\bclock\.|\bdatetime\.now$|^(time\.)?(time|monotonic|perf_counter)(_ns)?$")

# A file is pure if its first lines say so in a sentence that begins with "Pure"; a folder, if its `__init__.py` does.
SAYS_PURE = re.compile(r"(?:^|[.:]\s+)Pure\b(?! but)")
IMPURE = frozenset(
    {"asyncio", "grpc", "google", "nokv.pb", "os", "random", "secrets", "socket", "subprocess", "threading", "time"}
)


@dataclass(frozen=True, slots=True)
class Import:
    path: str
    line: int
    module: str
    typing_only: bool

    def __str__(self) -> str:
        return f"{self.path}:{self.line}: imports {self.module}"


def _sources() -> Iterator[Path]:
    for folder in ("nokv", "shell/nokv_shell"):
        for pattern in ("*.py", "*.pyx", "*.pxd"):
            for path in sorted((ROOT / folder).rglob(pattern)):
                if "pb" not in path.relative_to(ROOT).parts:
                    yield path


def _module(path: str) -> str:
    return path.removeprefix("shell/").rpartition(".")[0].removesuffix("/__init__").replace("/", ".")


@functools.cache
def _modules() -> frozenset[str]:
    return frozenset(_module(source.relative_to(ROOT).as_posix()) for source in _sources())


def _python_imports(path: str, text: str) -> Iterator[Import]:
    def walk(node: ast.AST, typing_only: bool) -> Iterator[Import]:
        for child in ast.iter_child_nodes(node):
            if isinstance(child, ast.Import):
                for alias in child.names:
                    yield Import(path, child.lineno, alias.name, typing_only)
            elif isinstance(child, ast.ImportFrom):
                base = child.module or ""
                if child.level:
                    package = path.removesuffix(".py").split("/")[: -child.level]
                    base = ".".join([*package, *([base] if base else [])])
                for alias in child.names:
                    full = f"{base}.{alias.name}"  # `from nokv import pb` names a module, not a value
                    yield Import(
                        path, child.lineno, full if base == "nokv" or full in _modules() else base, typing_only
                    )
            elif isinstance(child, ast.If) and "TYPE_CHECKING" in ast.dump(child.test):
                for statement in child.body:
                    yield from walk(ast.Module([statement], []), True)
            elif not isinstance(child, ast.expr):  # An expression cannot contain a statement.
                yield from walk(child, typing_only)

    yield from walk(ast.parse(text), False)


_CIMPORT = re.compile(r"^\s*(?:from\s+([\w.]+)\s+c?import\b|c?import\s+([\w.]+))", re.MULTILINE)


def _cython_imports(path: str, text: str) -> Iterator[Import]:
    for match in _CIMPORT.finditer(text):
        module = match.group(1) or match.group(2)
        yield Import(path, text.count("\n", 0, match.start()) + 1, module, False)


@functools.cache
def _imports() -> list[Import]:
    found: list[Import] = []
    for source in _sources():
        path = source.relative_to(ROOT).as_posix()
        read = _python_imports if source.suffix == ".py" else _cython_imports
        found.extend(read(path, source.read_text()))
    return found


def _folder(path: str) -> str:
    parts = _module(path).split(".")
    if parts[0] == "nokv_shell":
        return "nokv_shell"
    if len(parts) == 1:
        return "__init__"
    return ".".join(parts[1:3]) if parts[1] in GROUPS else parts[1]


def _target(module: str) -> str | None:
    parts = module.split(".")
    if parts[0] == "nokv_shell":
        return "nokv_shell"
    if parts[0] != "nokv":
        return None
    if len(parts) > 2 and parts[1] in GROUPS:
        return ".".join(parts[1:3])
    return parts[1] if len(parts) > 1 and parts[1] in ROW else PUBLIC


def _report(wrong: list[str]) -> None:
    assert not wrong, "\n" + "\n".join(wrong)


def test_every_folder_is_in_the_picture() -> None:
    folders = {_folder(imported.path) for imported in _imports()} - {"__init__", "__main__", *GROUPS}
    assert folders <= set(ROW), folders - set(ROW)


def test_arrows_point_down() -> None:
    wrong = []
    for imported in _imports():
        folder, target = _folder(imported.path), _target(imported.module)
        if folder in ("__init__", "__main__") or target is None or folder == target:
            continue
        if ROW[target] > ROW[folder] or (ROW[target] == ROW[folder] and not imported.typing_only):
            wrong.append(f"{imported}: {target} is not below {folder}")
    _report(wrong)


def test_the_parts_of_each_package_are_layers() -> None:
    """No files and folders directly inside a package import each other in a circle, not even under TYPE_CHECKING.

    The groups of `_ext` are the compiled parts of several packages, and have their own rows between those.
    """
    graphs: defaultdict[str, graphlib.TopologicalSorter[str]] = defaultdict(graphlib.TopologicalSorter)
    for imported in _imports():
        if imported.path.startswith("nokv/_ext/") and not imported.module.startswith("nokv._ext."):
            continue
        if imported.module in _modules():
            own, other = _module(imported.path).split("."), imported.module.split(".")
            for depth, (part, used) in enumerate(zip(own, other, strict=False)):
                if part != used:
                    graphs[".".join(own[:depth])].add(part, used)
                    break
    wrong = []
    for package, graph in graphs.items():
        try:
            graph.prepare()
        except graphlib.CycleError as error:
            wrong.append(f"{package}: {' <- '.join(error.args[1])}")
    assert {"nokv.cluster.raftstore", "nokv.client.txn"} <= graphs.keys()
    _report(wrong)


def test_raftstore_has_the_layers_of_its_picture() -> None:
    """docs/internals/execution.md draws them, the top row first. A part imports only from lower rows."""
    picture = (ROOT / "docs/internals/execution.md").read_text().split("## The code", 1)[1].split("```")[1]
    rows = [line.partition("#")[0].split() for line in picture.strip().splitlines()]
    depth = {part.removesuffix(".py").rstrip("/"): number for number, row in enumerate(rows) for part in row}
    parts = {module.split(".")[3] for module in _modules() if module.startswith("nokv.cluster.raftstore.")}
    assert parts == depth.keys()
    wrong = []
    for imported in _imports():
        own, other = _module(imported.path).split("."), imported.module.split(".")
        is_inside = own[:3] == other[:3] == ["nokv", "cluster", "raftstore"] and own[3:4] != other[3:4]
        if is_inside and depth[other[3]] <= depth[own[3]]:
            wrong.append(str(imported))
    _report(wrong)


def test_no_module_imports_itself_through_others() -> None:
    """Imports inside functions and under TYPE_CHECKING count too. `nokv` itself only exports names lazily."""
    graph: graphlib.TopologicalSorter[str] = graphlib.TopologicalSorter()
    for imported in _imports():
        module = _module(imported.path)
        if imported.module in _modules() and imported.module not in ("nokv", module):
            graph.add(module, imported.module)
    graph.prepare()  # A CycleError names the modules.


@functools.cache
def _says_pure(path: Path) -> bool:
    text = path.read_text() if path.exists() else ""
    return "pure" in text.lower() and SAYS_PURE.search(ast.get_docstring(ast.parse(text)) or "") is not None


@functools.cache
def _is_pure(path: str) -> bool:
    source = ROOT / path
    return source.suffix == ".py" and (_says_pure(source) or _says_pure(source.with_name("__init__.py")))


def test_the_protocols_and_the_state_machines_are_pure() -> None:
    """The simulators drive these files. If a docstring lost the word "Pure", the next test would skip the file."""
    for path in ("raft/core.py", "mvcc/reader.py", "metaroot/state.py", "coordinator/lease.py", "coordinator/view.py"):
        assert (ROOT / "nokv/cluster" / path).exists() and _is_pure(f"nokv/cluster/{path}"), path


def test_pure_files_touch_nothing_outside() -> None:
    _report(
        [
            str(imported)
            for imported in _imports()
            if _is_pure(imported.path)
            and not imported.typing_only
            and (imported.module.split(".")[0] in IMPURE or ".".join(imported.module.split(".")[:2]) in IMPURE)
        ]
    )


def test_grpc_and_asyncio_stay_in_the_files_that_may_use_them() -> None:
    users = {imported.path: imported for imported in _imports() if imported.module.split(".")[0] in NETWORK}
    _report([str(users[path]) for path in sorted(users.keys() - NETWORK_FILES)])
    assert users.keys() == NETWORK_FILES, "these do not need to be listed"


def _calls(path: str) -> Iterator[tuple[str, ast.Call]]:
    """Yield each call in a file, with the text before its parenthesis."""
    for node in ast.walk(ast.parse((ROOT / path).read_text())):
        if isinstance(node, ast.Call):
            yield ast.unparse(node.func), node


def test_no_plain_thread_is_created() -> None:
    paths = [path.relative_to(ROOT).as_posix() for path in _sources() if "Thread(" in path.read_text()]
    _report(
        [
            f"{path}:{call.lineno}: use nokv.env.threads.ShieldedThread"
            for path in paths
            if path.endswith(".py")
            for name, call in _calls(path)
            if name in ("Thread", "threading.Thread")
        ]
    )


def test_procedures_have_no_sleep_clock_thread_or_connection_of_their_own() -> None:
    """Otherwise the simulator could not run them. A file has procedures if one of its coroutines takes an `Admin`."""
    takes_admin = re.compile(r"async def \w+\([^)]*\badmin: Admin\b|self\._?admin\b")
    paths = [path.relative_to(ROOT).as_posix() for path in _sources() if takes_admin.search(path.read_text())]
    procedures = {path for path in paths if not path.startswith(NO_PROCEDURES)} | ON_A_MACHINE
    assert "nokv/admin/maintenance/move.py" in procedures

    forbidden = {"asyncio", "concurrent", "grpc", "threading"}
    wrong = [str(one) for one in _imports() if one.path in procedures and one.module.split(".")[0] in forbidden]
    for path in sorted(procedures):
        wrong += [f"{path}:{call.lineno}: calls {name}" for name, call in _calls(path) if OWN_TIME.search(name)]
    _report(wrong)


def test_procedures_reach_processes_and_folders_only_through_ports() -> None:
    wrong = [str(one) for one in _imports() if one.path in ON_A_MACHINE and one.module in REAL_PORTS]
    for path in sorted(ON_A_MACHINE):
        wrong += [f"{path}:{call.lineno}: calls {name}" for name, call in _calls(path) if OWN_MACHINE.search(name)]
    _report(wrong)


def test_no_command_calls_another() -> None:
    """Commands share procedures, whose arguments and reports have types. Only the frame runs a command."""
    paths = [path.relative_to(ROOT).as_posix() for path in sorted((ROOT / "nokv/cli/commands").rglob("*.py"))]
    commands = {path: _commands_in(path) for path in paths}
    assert "replace" in commands["nokv/cli/commands/cluster/site_changes.py"]
    wrong = []
    for path in paths:
        # These are the names under which the file has commands: its own, imported ones, and those of imported modules.
        names = set(commands[path])
        for node in ast.walk(ast.parse((ROOT / path).read_text())):
            for alias in node.names if isinstance(node, ast.ImportFrom) else ():
                module, name = (node.module or "").replace(".", "/"), alias.asname or alias.name
                names |= {name} if alias.name in commands.get(f"{module}.py", ()) else set()
                names |= {f"{name}.{command}" for command in commands.get(f"{module}/{alias.name}.py", ())}
        for name, call in _calls(path):
            runs_command = name.removesuffix(".callback") in names or name.endswith((".main", ".invoke", ".forward"))
            wrong += [f"{path}:{call.lineno}: calls {name}"] if runs_command else []
    _report(wrong)


def _commands_in(path: str) -> set[str]:
    functions = (node for node in ast.parse((ROOT / path).read_text()).body if isinstance(node, ast.FunctionDef))
    return {one.name for one in functions if any(".command(" in ast.unparse(mark) for mark in one.decorator_list)}


def test_the_reader_sees_what_it_must() -> None:
    text = "import time\nfrom nokv import pb\nif TYPE_CHECKING:\n    import os\ndef f():\n    import grpc.aio\n"
    found = [(i.module, i.line, i.typing_only) for i in _python_imports("nokv/cluster/raft/x.py", text)]
    assert found == [("time", 1, False), ("nokv.pb", 2, False), ("os", 4, True), ("grpc.aio", 6, False)]
    text = "from libc.stdint cimport uint8_t\ncimport cython\nfrom nokv._ext.base.codec cimport take\n"
    assert [i.module for i in _cython_imports("x", text)] == ["libc.stdint", "cython", "nokv._ext.base.codec"]
