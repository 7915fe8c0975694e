"""Checks of the real agents that this version starts on an archive's directories, against the release's responses."""

import json
import socket
import stat
from contextlib import closing
from operator import itemgetter
from typing import Any
from uuid import UUID

from rostra.agent.migration.attachment import Attachment
from rostra.server.wiring.server import Server
from rostra.wire.feature_level import LEVEL
from tests.stored.archive import (
    ACL_LEVEL,
    ATTACHMENT_LEVEL,
    EXPECTING_CHECK,
    OFFLINE_HTTP_LEVEL,
    OFFLINE_LEVEL,
    Archive,
)
from tests.stored.replay import raft_log, replay
from tests.stored.responses import call, differences, read_all, status_of
from tests.support.processes import Agent, Processes, eventually

RESERVED_CHECK = "_service_maintenance:other"


def check_all(archive: Archive, processes: Processes, secondary: Server | None, *, is_expired: bool) -> None:
    """Start the client alone, and then its server. `secondary` is the running server of dc2, if there is one."""
    site = _Site(archive, is_expired)
    for last_run in archive.directory.glob("*/*/data/last-run"):  # a reboot, also on the machine that made the archive
        last_run.write_text(str(UUID(int=1)))
    client = archive.node("compacted", "c1").start(processes)
    assert not (client.data_dir / "node-id").stat().st_mode & stat.S_IROTH, "node-id is still readable by all"
    if archive.level >= OFFLINE_LEVEL and not is_expired:
        site.check_offline(client)
    server = archive.node("compacted", "s1").start(processes)
    for agent in (server, client):
        eventually(f"{agent.name} has a leader", lambda a=agent: site.get(a, "operator/features")["Level"] == LEVEL, 30)
    site.check_responses(client, archive.manifest["compacted"])
    site.check_mesh(client)
    if secondary:
        site.check_replication(server, secondary)
    if archive.level >= ACL_LEVEL:
        site.check_permissions(client)
        site.check_audit_log(server)
        site.check_restore(server)
    if archive.level >= ATTACHMENT_LEVEL:
        _check_attachment(archive)
    for agent in (client, server):
        agent.process.kill_tree()
        assert not list(agent.data_dir.rglob("*.damaged")), f"{agent.name} has set files aside"
    log = raft_log(archive.node("compacted", "s1"))
    replay(log.entries, log.chunks)


class _Site:
    def __init__(self, archive: Archive, is_expired: bool) -> None:
        self._archive = archive
        self._is_expired = is_expired
        self._facts = archive.manifest
        self._token = self._facts.get("management", "")

    def get(self, agent: Agent, path: str) -> Any:
        return call(agent, "GET", path, token=self._token)

    def check_responses(self, agent: Agent, released: dict[str, Any]) -> None:
        found = read_all(agent, released, self._token)
        for responses in (released, found):  # release 0.1.0 did not list them by precedence
            responses["connect/intentions"].sort(key=itemgetter("ID"))
        roots = released["connect/ca/roots"]
        for root in roots["Roots"]:
            root.pop("DaysRemaining", None)
        if self._is_expired:  # the leader replaces the expired intermediate, and may drop the previous root
            del roots["Roots"]
            released["connect/ca/configuration"].pop("ModifyIndex", None)
        _expect_same(released, found)

    def check_offline(self, client: Agent) -> None:
        eventually("stored DNS", lambda: client.dig("external.service.consul") == self._facts["offline_dns"])
        if self._archive.level >= OFFLINE_HTTP_LEVEL:
            released = self._facts["offline_http"]
            _expect_same(released, eventually("stored keys", lambda: read_all(client, released, self._facts["reader"])))
        _check_call(client)

    def check_mesh(self, client: Agent) -> None:
        """The client has its stored registrations, and its sidecars connect."""
        released = self._facts["local"]
        checks = released["agent/checks"]
        if RESERVED_CHECK in checks:
            checks[f"renamed:{RESERVED_CHECK}"] = checks.pop(RESERVED_CHECK) | {"CheckID": f"renamed:{RESERVED_CHECK}"}
        if EXPECTING_CHECK in checks:
            del checks[EXPECTING_CHECK]["Output"]
            checks[EXPECTING_CHECK]["Status"] = "passing"
            eventually("it passes", lambda: self.get(client, "agent/checks")[EXPECTING_CHECK]["Status"] == "passing")
        found = read_all(client, released, self._token)
        _expect_same(released, found)
        assert found["agent/checks"].keys() == checks.keys(), found["agent/checks"].keys()
        _check_call(client)
        eventually("DNS, with the stored default token", lambda: client.dig("external.service.consul") == ["192.0.2.7"])
        assert self.get(client, "agent/connect/ca/leaf/new")["CertPEM"], "the stored CA signs no certificate"

    def check_replication(self, server: Agent, secondary: Server) -> None:
        call(server, "PUT", "config", {"Kind": "service-defaults", "Name": "later"}, self._token)
        eventually("the copy", lambda: ("service-defaults", "later") in secondary.node.tables.entries.rows, 30)

    def check_permissions(self, agent: Agent) -> None:
        reader = self._facts["reader"]
        assert status_of(agent, "kv/app/binary", reader) == 200
        assert status_of(agent, "kv/secret/password", reader) == 403
        assert status_of(agent, "kv/app/binary", self._facts["revoked"]) == 403
        assert status_of(agent, "kv/app/binary", "") == 403

    def check_audit_log(self, server: Agent) -> None:
        """The archived segment and the release's export are intact, and a new export begins with the same writes."""
        token = f"-token={self._token}"
        segments = json.loads(server.said("audit", "verify", token, "-format=json"))
        assert "whole" in json.dumps(segments), segments
        old = self._archive.directory / "audit.jsonl"
        new = old.with_name("audit-now.jsonl")
        server.said("audit", "verify", str(old))
        server.said("audit", "export", token, str(new))
        released, found = ([json.loads(line) for line in path.read_text().splitlines()] for path in (old, new))
        writes = [
            {name: line[name] for name in ("Index", "At", "Actor", "Kind")} for line in released if "Kind" in line
        ]
        assert writes
        _expect_same(writes, [line for line in found if "Kind" in line][: len(writes)])

    def check_restore(self, server: Agent) -> None:
        call(server, "PUT", "snapshot?force", (self._archive.directory / "saved.snap").read_bytes(), self._token)
        released = self._facts["killed"]
        for token in released["acl/tokens"]:  # without `encrypt`, a snapshot has no sealed secrets
            token.pop("SecretID", None)
        self.check_responses(server, released)
        self.check_permissions(server)


def _check_call(client: Agent) -> None:
    """Send bytes from web to api, through both sidecars."""

    def reaches_api() -> bool:
        with socket.create_connection((client.host, 9191), timeout=2) as caller:
            caller.sendall(b"hello")
            with closing(api.accept()[0]) as callee:
                return callee.recv(5) == b"hello"

    with socket.create_server((client.host, 9090)) as api:
        api.settimeout(1)
        # After a jump of its clock, the leader waits 30 s before it replaces an expired intermediate.
        eventually("web reaches api", reaches_api, 120, every_s=0.1)


def _check_attachment(archive: Archive) -> None:
    file = archive.directory / "consul-agent.json"
    released = json.loads(file.read_text())
    found = Attachment.load(file)
    assert (found.address, found.token) == (released["address"], released["token"])
    assert found.service_tokens == released["service_tokens"]


def _expect_same(released: Any, found: Any) -> None:
    changes = differences(released, found)
    assert not changes, "\n".join(changes)
