"""Every file of a data directory, and whether it is essential or expendable.

A damaged *essential* file stops the node at startup, and is left unchanged. A damaged *expendable* file is set aside
and rebuilt (`damaged_files.py`). docs/internals/data-directory.md describes the contents.
"""

from fnmatch import fnmatchcase
from typing import Literal, NamedTuple


class DataFile(NamedTuple):
    """The files that match `pattern`, relative to the data directory. A `*` does not match a slash."""

    pattern: str
    is_essential: bool = False
    #: "output" is anything that a node never reads back, with everything below it.
    kind: Literal["file", "directory", "socket", "lock", "output"] = "file"
    #: When the rule of the class does not simply apply. Only the file's reader may then set it aside.
    caveat: str = ""


#: Left by a recovery or a rebuild, until the server has closed all locks for it.
RECOVERED = "server/recovered"

FILES = (
    DataFile("format", is_essential=True),
    DataFile("node-id", caveat="essential without the node's certificate"),
    DataFile("agent.lock", kind="lock"),
    DataFile("agent.sock", kind="socket"),
    DataFile("acl-tokens.json", is_essential=True),
    DataFile("access-policy.*", kind="output"),
    DataFile("consul-agent.json", is_essential=True),
    DataFile("auto-encrypt.json"),
    DataFile("servers.json"),
    DataFile("tls", is_essential=True, kind="directory"),
    DataFile("tls/node.key", is_essential=True),
    DataFile("tls/trust.json", is_essential=True),
    DataFile("tls/issued.pem", caveat="essential if the node cannot enroll again"),
    DataFile("tls/node.pem"),
    DataFile("tls/anchors.pem"),
    DataFile("tls/joining.pem"),
    DataFile("tls/join-token.sha256"),
    DataFile("services", is_essential=True, kind="directory"),
    DataFile("services/*.json", caveat="the service must be registered again"),
    DataFile("checks", is_essential=True, kind="directory"),
    DataFile("checks/*.json", caveat="a critical check takes its place"),
    DataFile("checks/state", kind="directory"),
    DataFile("checks/state/*.json", caveat="the check starts as critical"),
    DataFile("tolerated.*", kind="output"),
    DataFile("last-run"),
    DataFile("recent"),
    DataFile("offline", kind="directory"),
    DataFile("offline/dns"),
    DataFile("offline/permissions"),
    DataFile("offline/endpoints"),
    DataFile("offline/catalog"),
    DataFile("offline/keys"),
    DataFile("spare", kind="output"),
    DataFile("init.log", kind="output"),
    DataFile("agent.log", kind="output"),
    DataFile("agent.pid", kind="output"),
    # The mesh
    DataFile("host-denies.json", is_essential=True, caveat="the host denies all mesh callers instead"),
    DataFile("sidecar-ports", kind="directory"),
    DataFile("sidecar-ports/*.json"),
    DataFile("drain-default.*", kind="output"),
    DataFile("draining", kind="directory"),
    DataFile("draining/*.json"),
    DataFile("proxies.json"),
    DataFile("proxies.lock", kind="lock"),
    DataFile("server-unit", kind="output"),
    DataFile("proxies.sock", kind="socket"),
    DataFile("flows", kind="directory"),
    DataFile("flows/*", caveat="the period's flows are lost"),
    DataFile("envoy", kind="directory"),
    DataFile("envoy/*", kind="output"),
    DataFile("access-logs", kind="directory"),
    DataFile("access-logs/*", kind="output"),
    # A server
    DataFile("founding.key", is_essential=True, caveat="unused once the node has a certificate"),
    DataFile("fallback-servers.json"),
    DataFile("rebuilt-from", kind="output"),
    DataFile(RECOVERED, kind="output"),
    DataFile("seal-keys", is_essential=True, kind="directory"),
    DataFile("seal-keys/*", caveat="left unchanged until another server supplies the key"),
    DataFile("tls/lived.json", is_essential=True),
    DataFile("server", is_essential=True, kind="directory"),
    DataFile("server/format", is_essential=True),
    DataFile("server/access-policy.*", kind="output"),
    DataFile("server/lived.json"),
    DataFile("server/lock", kind="lock"),
    DataFile("server/bootstrap.json", is_essential=True),
    DataFile("server/core.sock", kind="socket"),
    DataFile("server/lease.sock", kind="socket"),
    DataFile("server/socket"),
    DataFile("server/raft", is_essential=True, kind="directory"),
    DataFile("server/raft/lock", kind="lock"),
    DataFile("server/raft/journal-*", is_essential=True),
    DataFile("server/raft/snapshot-*", is_essential=True, caveat="ignored while the Raft log has its entries"),
    DataFile("server/raft/incoming-*"),
    DataFile("server/raft/witness.json"),
    DataFile("server/health-history.db"),
    DataFile("server/health-history.db-wal"),
    DataFile("server/health-history.db-shm"),
    DataFile("server/audit", kind="directory", caveat="left unchanged as evidence"),
    DataFile("server/audit/journal-*", caveat="left unchanged as evidence"),
    DataFile("server/audit/chain", caveat="the repair is recorded in it"),
    DataFile("server/audit-length"),
    DataFile("server/imports-confirmed.json"),
    DataFile("server/last-time"),
    DataFile("server/diverged", kind="output"),
    DataFile("server/last-known", kind="directory"),
    DataFile("server/last-known/*", kind="directory"),
    DataFile("server/last-known/*/*"),
    DataFile("server/before-recovery-*", kind="output"),
)

SET_ASIDE_SUFFIX = ".damaged"
#: A file that was set aside, or the temporary file of an unfinished write.
LEFTOVER = DataFile("", kind="output")


def classify(relative_path: str) -> DataFile | None:
    """Return the declaration of a path in the data directory, or None if Rostra does not write such a file."""
    names = relative_path.split("/")
    if any(name.startswith(".") or name.endswith((SET_ASIDE_SUFFIX, ".tmp", ".new")) for name in names):
        return LEFTOVER
    for declared in FILES:
        patterns = declared.pattern.split("/")
        compared = names[: len(patterns)] if declared.kind == "output" else names
        if len(compared) == len(patterns) and all(map(fnmatchcase, compared, patterns)):
            return declared
    return None
