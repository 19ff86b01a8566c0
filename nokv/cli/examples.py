"""The examples in `--help`, in the shell's help and in the man pages. A command may instead have one in its own text.

`data` is the directory of a database, and `c` that of a local cluster.
"""

from __future__ import annotations

__all__ = ["epilog_of"]

EXAMPLES = {
    "data:get": ["get user:1 --workdir data"],
    "data:put": ["put user:1 Ada --dir c", "put photo @photo.jpg --workdir data"],
    "data:delete": ["del user:1 --workdir data"],
    "data:scan": ["scan --prefix user: --limit 10 --workdir data", "scan --start a --end m --reverse --dir c"],
    "data:count": ["count user: --workdir data"],
    "txn:txn": ["txn 'expect a 1' 'put a 0' 'put b 1' --workdir data"],
    "status:status": ["status --dir c"],
    "watch:watch": ["watch -n 2 regions --dir c", "watch --until healthy --times 60 status --dir c"],
    "top:top": ["top --dir c"],
    "explain:get": ["explain get user:1 --dir c"],
    "doctor:doctor": ["doctor --workdir data"],
    "data:stats": ["stats --workdir data"],
    "repair:check": ["check --workdir data"],
    "repair:repair": ["repair --workdir data"],
    "check_history:check_history": ["check-history history.jsonl --model register"],
    "transfer:import_": ["import people.csv --workdir data"],
    "transfer:export": ["export people.csv --workdir data"],
    "backup:digest": ["digest --dir c"],
    "backup:create": ["backup create backups --workdir data"],
    "backup:mark": ["backup mark --dir c"],
    "backup:list_": ["backup list backups"],
    "backup:verify": ["backup verify backups"],
    "backup:restore": ["backup restore backups --workdir again", "backup restore backups --dir new --stores 5"],
    "regions:regions": ["regions --coordinator 10.0.0.1:2379", "region list --dir c"],
    "stores:stores": ["stores --coordinator 10.0.0.1:2379", "store list --coordinator 10.0.0.1:2379"],
    "stores:drain": ["store drain 3 --coordinator 10.0.0.1:2379"],
    "stores:remove": ["store remove 3 --coordinator 10.0.0.1:2379"],
    "region:show": ["region show 1 --dir c"],
    "region:split": ["region split --key user:5 --dir c"],
    "region:merge": ["region merge 1 302 --dir c"],
    "region:move": ["region move 302 1 2 4 --dir c"],
    "locks:locks": ["region locks --dir c"],
    "files:manifest": ["manifest show data"],
    "region:check": ["region check 1 --dir c"],
    "region:recover": ["region recover --workdir store-1 --region 1 --dry-run"],
    "coordinator:status": ["lease --dir c", "coordinator status --addr 10.0.0.1:2379"],
    "execution:execution": ["execution --addr 10.0.0.1:20160"],
    "root:log": ["root log --dir c --kind lease --limit 20"],
    "root:snapshot": ["root snapshot --dir c --json"],
    "root:status": ["root status --addr 10.0.0.1:2380"],
    "member:list_": ["root member list --dir c"],
    "member:add": ["root member add 4=10.0.0.4:2380 --addr 10.0.0.1:2380"],
    "member:replace": ["root member replace 3=10.0.0.5:2380 --addr 10.0.0.1:2380"],
    "member:remove": ["root member remove 4 --addr 10.0.0.1:2380"],
    "recover:recover": ["root recover --workdir meta-1 --dry-run"],
    "root:verify": ["root verify --dir c"],
    "root:audit": ["root audit --dir c"],
    "root:transitions": ["root transitions --dir c"],
    "server:serve": ["serve --workdir store-1 --store-id 1 --coordinator 127.0.0.1:2379"],
    "server:coordinator": ["coordinator --root-peer 1=127.0.0.1:2380"],
    "server:meta_root": ["meta-root --workdir meta-1"],
    "migrate:plan": ["migrate plan --workdir data"],
    "guide:guide": ["migrate guide --workdir data"],
    "migrate:init": ["migrate init --workdir data --store 1 --region 1 --peer 101"],
    "migrate:status": ["migrate status --workdir data"],
    "migrate:report": ["migrate report --workdir data --json"],
    "migrate:expand": ["migrate expand --addr 10.0.0.1:20160 --target 2:201@10.0.0.2:20160"],
    "migrate:transfer_leader": ["migrate transfer-leader --addr 10.0.0.1:20160 --peer 201"],
    "migrate:remove_peer": ["migrate remove-peer --addr 10.0.0.1:20160 --peer 301"],
    "back:rollback": ["migrate rollback --workdir data --dry-run"],
    "back:collapse": ["migrate collapse --dir c --workdir one"],
    "run:run": ["migrate run --workdir data --replicas 3"],
    "cluster:up": ["cluster up --dir c --detach"],
    "cluster:status": ["cluster status c"],
    "cluster:kill": ["cluster kill store-1 --dir c"],
    "cluster:start": ["cluster start store-1 --dir c"],
    "cluster:down": ["cluster down --dir c"],
    "cert:init": ["cert init ca"],
    "cert:issue": ["cert issue ca store-1 --host 10.0.0.1"],
    "bench:bench": ["bench --keys 100000", "bench --coordinator 10.0.0.1:2379 --callers 32"],
    "files:dump": ["wal dump data --counts"],
    "files:manifest_show": ["manifest show data"],
    "files:sst_show": ["sst show data/000002.sst --entries"],
    "files:blob_show": ["blob show data/000003.val"],
    "config:check": ["config check --config raft_config.example.json"],
    "config:show": ["config show --config raft_config.example.json"],
    "manual:completion": ["completion bash"],
    "manual:man": ["man --install ~/.local/share/man", "man region split"],
    "version:version": ["version --json"],
}


def epilog_of(home: str) -> str | None:
    """Of the command that lives at "module:attribute"."""
    found = EXAMPLES.get(home.removeprefix("nokv.cli."))
    if found is None:
        return None
    return f"\b\nExample{'s' * (len(found) > 1)}:" + "".join(f"\n  nokv {example}" for example in found)
