"""The names of the client commands, and suggestions for unknown commands and options."""

import difflib
from collections.abc import Collection, Sequence
from typing import Final

__all__ = ["CLIENT_COMMANDS", "option_suggestion", "suggestion"]

CLIENT_COMMANDS: Final = (
    "get", "put", "del", "ls", "watch", "lock", "lead", "settings", "jobs", "status", "members", "doctor", "top",
    "member", "transfer-leader", "snapshot", "backup", "check", "services",
)  # fmt: skip
"""The commands that talk to a running peer and require the ``cli`` extra."""

_FOREIGN_COMMANDS: Final = {
    # consul
    "kv get": "get",
    "kv put": "put",
    "kv delete": "del",
    "kv export": "export",
    "kv import": "import",
    "kv": "get', 'put', 'ls' or 'del",
    "catalog services": "services",
    "maint": "services drain",
    "operator raft list-peers": "members",
    "operator raft remove-peer": "member remove",
    "operator raft transfer-leader": "transfer-leader",
    "operator": "members",
    "snapshot restore": "restore",
    "snapshot save": "backup",
    "monitor": "watch",
    "info": "status",
    "agent": "run",
    "leave": "member remove",
    # etcdctl
    "endpoint": "status",
    "endpoint health": "doctor",
    "member list": "members",
    "elect": "lead",
    "lease": "put --ttl",
    "snapshot status": "restore --check",
    "alarm": "doctor",
    "compact": "snapshot",
    "compaction": "snapshot",
    "defrag": "snapshot",
    "move-leader": "transfer-leader",
    "txn": "put --if-revision",
    # redis-cli
    "set": "put",
    "setnx": "put --if-revision 0",
    "setex": "put --ttl",
    "expire": "put --ttl",
    "mget": "get --prefix",
    "keys": "ls",
    "scan": "ls",
    "dbsize": "status",
    "exists": "get",
    "unlink": "del",
    "flushall": "del --all",
    "flushdb": "del --all",
    "subscribe": "watch",
    "psubscribe": "watch --prefix",
    "publish": "put",
    "ttl": "get --json",
    "ping": "status",
    "save": "backup",
    "bgsave": "backup",
    # other tools
    "cat": "get",
    "read": "get",
    "write": "put",
    "delete": "del",
    "remove": "del",
    "rm": "del",
    "list": "ls",
    "dir": "ls",
    "health": "doctor",
    "drain": "services drain",
    "validate": "check",
    "start": "run",
    "serve": "run",
    "server": "run",
    "join": "run --join",
    "peers": "members",
    "nodes": "members",
    "ui": "page",
    "web": "page",
    "dashboard": "page",
    "version": "--version",
    "config": "settings",
    "history": "settings history",
    "undo": "settings undo",
    "revert": "settings undo",
    "rollback": "settings undo",
}
"""Maps commands familiar from etcdctl, consul, redis-cli and Unix shells to their replikv equivalents."""


_FOREIGN_OPTIONS: Final = {
    "-w": "--json",
    "--write-out": "--json",
    "--keys-only": "replikv ls",
    "-k": "replikv ls",
    "-r": "--prefix",
    "--recurse": "--prefix",
    "--rev": "--revision",
    "--endpoints": "--data-dir",
    "-d": "--data-dir",
    "--message": "--comment",
}
"""Maps options familiar from other tools to their replikv equivalents."""

SIMILARITY_MIN: Final = 0.8
"""The minimum similarity, from 0 to 1, for suggesting a correction. At 0.7, "auth" would match "watch"."""


def option_suggestion(option: str) -> str | None:
    """Return the likely replikv equivalent of an unknown option, or None."""
    return _FOREIGN_OPTIONS.get(option)


def suggestion(args: Sequence[str], known: Collection[str]) -> str | None:
    """Return the command the user probably meant, or None if the command is valid or nothing similar exists."""
    lowered = [word.lower() for word in args[:3]]
    for count in (3, 2):  # "snapshot save" means "backup", even though "snapshot" is also a command
        if found := _FOREIGN_COMMANDS.get(" ".join(lowered[:count])):
            return found
    if args[0] in known:
        return None
    nearest = difflib.get_close_matches(lowered[0], [*known, *_FOREIGN_COMMANDS], 1, SIMILARITY_MIN)
    return _FOREIGN_COMMANDS.get(nearest[0], nearest[0]) if nearest else None
