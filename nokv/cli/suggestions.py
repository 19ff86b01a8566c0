"""Suggests a command for a word that is none: a misspelling, or a command of another database's shell. Pure."""

import difflib
from collections.abc import Collection

FOREIGN_WORDS = {
    "status": "info ping health endpoint \\conninfo",
    "count": "dbsize len",
    "keys": "ls list randomkey",
    "scan": "getrange getrangekeys range iterate cat",
    "tail": "monitor subscribe psubscribe listen",
    "put": "insert update upsert write add setnx",
    "put KEY VALUE --ttl DURATION": "setex psetex",
    "txn": "mset",
    "get": "read",
    "del": "rm remove unlink clear",
    "del --start KEY --end KEY": "clearrange deleterange delete_range delrange",
    "del --prefix PREFIX": "flushdb flushall truncate",
    "ttl": "pttl",
    "expire": "pexpire expireat",
    "expire KEY never": "persist",
    "families": "\\d \\dt \\d+ \\dt+ \\l .tables .databases show tables list_column_families",
    "describe": ".schema .indexes \\di desc",
    "index rebuild": "reindex",
    "family create": "create",
    "family drop": "drop",
    "use FAMILY": "cd",
    "use FAMILY, or scan": "select",
    "du": "memory size df",
    "slow": "slowlog",
    "blockers": "client locks",
    "compact": "vacuum defrag compaction",
    "backup create": "save bgsave snapshot .backup",
    "migrate run": "promote replicate",
    "migrate collapse": "demote",
    "export": "dump .dump",
    "import": "load .import \\copy",
    "begin": "multi start",
    "commit": "exec",
    "rollback": "discard abort reset",
    "\\connect": "connect open .open",
    "\\writemode on": "writemode",
    "\\set timing on": "\\timing .timer",
    "help": "\\h .help",
    "exit": ".quit .exit :q q bye",
}
"""Maps a command to the words for it in redis-cli, psql, sqlite3, fdbcli, etcdctl, ldb and Unix shells."""

SUBCOMMANDS = {
    "family": "create drop",
    "index": "add drop rebuild",
    "backup": "create follow mark list verify restore prune metrics keygen rekey",
    "migrate": "run plan rename-family guide init status report expand transfer-leader remove-peer rollback collapse",
    "explain": "get",
    "cluster": "init up status kill stop start drill down install add replace remove recover restore reset",
    "region": "list show split merge move replicate check locks recover",
    "store": "list drain replace remove",
    "root": "log snapshot status member recover verify audit transitions",
    "upgrade": "status prepare restart enable",
    "cert": "init issue",
    "config": "check show",
    "coordinator": "status",
    "redis": "import export commands",
    "etcd": "import export",
    "wal": "dump",
    "manifest": "show",
    "sst": "show",
    "blob": "show",
}
"""The commands of each group. Asking the groups would import all of them, which is slow."""


def suggested_command(word: str, commands: Collection[str]) -> str | None:
    """Return the line that the user probably means by `word`. It begins with one of `commands`."""
    word = word.lower().rstrip(";")

    # 1. It may be a command of another shell.
    for line, words in FOREIGN_WORDS.items():
        if word in words.split():
            command, *_ = line.split()
            return line if command in commands else None

    # 2. It may be a subcommand whose group was left out.
    if found := [f"{group} {word}" for group, names in SUBCOMMANDS.items() if word in names.split()]:
        return ", or ".join(found)

    # 3. It may be misspelled. Only commands with the same first letter or about the same length are considered,
    #    because a longer or shorter one that merely looks similar often does something else.
    return nearest(word, [name for name in commands if name[0] == word[:1] or abs(len(name) - len(word)) < 2])


def nearest(word: str, known: Collection[str]) -> str | None:
    """Return the known word that is spelled most like `word`, or None if none is close."""
    return next(iter(difflib.get_close_matches(word[:80], list(known), n=1)), None)
