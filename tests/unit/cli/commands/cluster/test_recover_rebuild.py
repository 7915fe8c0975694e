"""The refusals of `snapshot verify` and `recover rebuild`, which must change nothing."""

import asyncio
import json
import socket
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from rostra.acl.permission import HttpIntention
from rostra.agent.views.inbound_rules import FIELDS
from rostra.runtime.storage.recovery_key import RecoveryKey
from rostra.runtime.tls.link_ca import create_link_ca
from rostra.server.backup.dump import sealed
from rostra.server.backup.rebuild import Rebuild
from rostra.server.backup.recovery_data import with_recovery_data
from rostra.server.backup.verify import open_with_key
from rostra.server.ca.issue import create_cluster_ca
from rostra.server.federation.rebuilding import Findings
from rostra.server.state.access.acl import AddTokenKey, BeginAcls, SetToken
from rostra.server.state.access.workload_tokens import DNS_IDENTITY
from rostra.server.state.engine.snapshot import Dump, dump
from rostra.server.state.federation.link_admission import BY_WAN, AdmitLink, SetLinkToken
from rostra.server.state.federation.link_identity import LINK_CA_KEY, SetLinkCa
from rostra.server.state.federation.primary import PrimaryRow
from rostra.server.state.federation.replication import ReplicationRow
from rostra.server.state.key_value.kv import SetKey
from rostra.server.state.membership.cluster import BindNode, Bootstrap, RaiseLevel
from rostra.server.state.store import Store
from rostra.server.state.transfer.recovery_key import SetRecoveryKey
from rostra.wire.archive import ArchiveWriter, Origin
from rostra.wire.feature_level import LEVEL
from rostra.wire.transport.frames import pack
from tests.support.entries import encode_entry

CLUSTER = "c0ffee00-0000-4000-8000-000000000000"
SERVER_ID = "aaaaaaaa-0000-4000-8000-000000000001"
KEY = RecoveryKey.generate(CLUSTER)
OF_S1 = (("node", "s1", ("dc1",)), DNS_IDENTITY)
#: (description, identities)
LOST_TOKENS = [("agent of s1", OF_S1), ("agent of s1, by join token 1", (*OF_S1, ("service", "web", ())))]
OTHER_TOKENS = [
    ("agent of s1", OF_S1[:1]),
    ("in a configuration file", OF_S1),
    ("agent of s1", (("node", "s1", ("dc2",)), DNS_IDENTITY)),
    ("agent of c1", (("node", "c1", ("dc1",)), DNS_IDENTITY)),
]


@dataclass
class Site:
    """The files of a rebuild, and the command line that uses them."""

    directory: Path
    saved: Dump
    cli: Any

    def save(self, change: Callable[[bytes], bytes] = bytes, **origin: Any) -> Path:
        """Write the snapshot, with valid checksums whatever `change` does to its state."""
        state = change(b"".join(self.saved.chunks()))
        about = Origin(self.saved.index, 1, len(state), int(time.time() * 1000), LEVEL, "test", "dc1", CLUSTER)
        writer = ArchiveWriter(about._replace(**origin))
        (file := self.directory / "backup.snap").write_bytes(writer.begin() + writer.add(state) + writer.end())
        return file

    def run(self, *words: str) -> Any:
        return self.cli(*words, f"-recovery-key={self.directory}/recovery.key", f"{self.directory}/backup.snap")

    def rebuild(self, *flags: str) -> Any:
        places = (f"-config-dir={self.directory}/config", f"-data-dir={self.directory}/data")
        return self.run("recover", "rebuild", "-node=s1", "-bind=127.0.0.1", *places, *flags)

    def refusal(self, *flags: str) -> str:
        before = set(self.directory.rglob("*"))
        done = self.rebuild(*flags)
        assert done.status == 1
        assert done.out == ""
        assert set(self.directory.rglob("*")) == before
        assert done.err.startswith("Nothing was changed: ")
        return str(done.err)


@pytest.fixture
def site(tmp_path: Path, rostra_cli: Any) -> Iterator[Site]:
    with socket.socket() as closed:  # the lost server's join port, which a rebuild probes
        closed.bind(("127.0.0.1", 0))
        store = Store()
        for command in (
            Bootstrap(
                CLUSTER,
                ((SERVER_ID, "s1", "127.0.0.1", "ab" * 32),),
                "dc1",
                *create_cluster_ca(int(time.time() * 1000)),
            ),
            RaiseLevel(LEVEL),
            BindNode("s1", "ab" * 32, "server", "127.0.0.1", SERVER_ID, serf_port=closed.getsockname()[1]),
            BindNode("c1", "cd" * 32, "client", "127.0.0.1"),
            BeginAcls("00" * 32),
            *(
                SetToken(f"{CLUSTER[:-1]}{n}", {"description": text, "identities": identities, "hash": f"e{n}" * 32})
                for n, (text, identities) in enumerate(LOST_TOKENS + OTHER_TOKENS)
            ),
            AddTokenKey("0a1b2c3d", "11" * 32),
            SetKey("price", b"100 euros"),
            SetLinkCa(*create_link_ca(), "cluster CA"),
            AdmitLink("dc2", {"cluster_id": "other"}, BY_WAN, is_accepted=True),
            SetLinkToken("dc3", "link-1", "CA", 60_000),
            SetRecoveryKey(KEY.id, KEY.public_key),
        ):
            assert store.apply_all([encode_entry(command, cluster_id=CLUSTER)])[0][0][0] == "ok"
        whole = next(found for found in dump(store) if found is not None)
        private = {**whole.own_rows, "token-keys": whole.rows["token-keys"]}
        found = Site(tmp_path, asyncio.run(with_recovery_data(sealed(whole, ()), private)), rostra_cli)
        found.save()
        (tmp_path / "recovery.key").write_bytes(KEY.line())
        yield found


def client_report(site: Site, *, denies_web: bool) -> str:
    """Return the flag for a report of a client that allows all calls to `db` by default."""
    intentions = [dict(zip(FIELDS, HttpIntention("web", "db", "deny")))] if denies_web else []
    rules = {"Intentions": intentions, "Datacenters": [], "Peers": []}
    report = {"Node": "c1", "Datacenter": "dc1", "DefaultAllow": True, "Destinations": {"db": rules}}
    (site.directory / "c1.json").write_text(json.dumps(report | {"Services": [{"ID": "newer", "AccessorID": ""}]}))
    return f"-client-report={site.directory}/c1.json"


def test_a_rebuild_that_ends_a_clients_deny_needs_force(site: Site) -> None:
    report = client_report(site, denies_web=True)

    refused = site.rebuild(report)

    assert refused.status == 1
    assert "  web => db (c1)\n" in refused.err
    assert "add -force" in refused.err
    assert not (site.directory / "data").exists()
    assert site.rebuild(report, "-force").status == 0


def test_a_rebuild_that_only_lacks_a_clients_service_needs_no_flag(site: Site) -> None:
    assert site.rebuild(client_report(site, denies_web=False)).status == 0


def test_a_snapshot_reveals_no_key_without_the_recovery_key(site: Site) -> None:
    state = b"".join(site.saved.chunks())
    assert b"100 euros" in state
    assert not any(secret in state for secret in (b"PRIVATE KEY", b"11" * 32, KEY.public_key))
    assert "Verified" in site.run("snapshot", "verify").out


@pytest.mark.parametrize("cluster", [CLUSTER, "another"])
def test_a_wrong_key_is_refused_with_the_cluster_of_each(site: Site, cluster: str) -> None:
    (site.directory / "recovery.key").unlink()
    other = RecoveryKey.generate(cluster)
    (site.directory / "recovery.key").write_bytes(other.line())
    reason = f"belongs to cluster {CLUSTER} and needs key {KEY.id}, but key {other.id} belongs to cluster {cluster}"
    assert reason in site.refusal()
    assert reason in site.run("snapshot", "verify").err


@pytest.mark.parametrize("at", [-20, -50], ids=["secret", "key ID"])
def test_a_key_with_a_typo_is_reported_as_damaged(site: Site, at: int) -> None:
    text = (file := site.directory / "recovery.key").read_text()
    file.write_text(text[:at] + ("1" if text[at] == "0" else "0") + text[at + 1 :])
    for message in (site.refusal(), site.run("snapshot", "verify").err):
        assert "the recovery key is damaged" in message
        assert text[-19:].strip() not in message


def test_rebuild_refuses_a_snapshot_above_the_held_feature_level(site: Site) -> None:
    file = site.directory / "config" / "hold.hcl"
    file.parent.mkdir()
    file.write_text(f"max_feature_level = {LEVEL - 1}")
    assert f"needs level {LEVEL}, and this server has max_feature_level = {LEVEL - 1} ({file}:1:1)" in site.refusal()


def test_a_file_that_is_no_key_is_refused_without_showing_it(site: Site) -> None:
    (site.directory / "recovery.key").write_text("hunter2\n")
    assert "not a recovery key" in (refusal := site.refusal())
    assert "hunter2" not in refusal


def test_a_snapshot_without_recovery_data_is_refused(site: Site) -> None:
    del site.saved.rows["recovery"]
    site.save()
    assert "saved before that cluster had a recovery key" in site.refusal()


def test_a_modified_snapshot_is_refused_although_its_checksums_are_valid(site: Site) -> None:
    end = pack(("end",))
    site.save(lambda state: state.replace(b"100 euros", b"999 euros"))
    assert "was modified" in site.refusal()
    site.save(lambda state: state[: -len(end) - 1] + bytes([state[-len(end) - 1] ^ 1]) + end)
    assert "was modified" in site.refusal()
    site.save(lambda state: state.removesuffix(end) + pack(("floors", [("kv", 1)])) + end)
    assert "floors" in site.refusal()
    site.save(cluster_id="another")
    assert "names another cluster" in site.refusal()


@pytest.mark.parametrize(
    ("settings", "reason"),
    [
        ('acl { enabled = true, token_secrets = "sealed" }', "not that of a voting server"),
        ('server = true\ndatacenter = "dc2"', "the snapshot is from dc1"),
        ("server = true", "acl.enabled = true"),
        ("server = true\nacl { enabled = true }", "would erase the sealed token secrets"),
        ('server = true\nnode_name = "s2"', "-node=s1 contradicts"),
    ],
)
def test_a_configuration_that_does_not_fit_is_refused(site: Site, settings: str, reason: str) -> None:
    (config := site.directory / "config").mkdir()
    (config / "a.hcl").write_text(f'node_name = "s1"\nbind_addr = "127.0.0.1"\ndata_dir = "{site.directory}/data"\n')
    (config / "b.hcl").write_text(settings)
    assert reason in site.refusal()


def test_a_server_does_not_take_the_name_of_a_client(site: Site) -> None:
    assert "has a client named C1" in site.refusal("-node=C1")


def test_a_rebuild_writes_private_files_and_never_replaces_a_server(site: Site) -> None:
    done = site.rebuild(f"-management-token-file={site.directory}/token")
    assert done.status == 0, done.err
    assert (site.directory / "token").read_text().strip() not in done.out
    files = [site.directory / "token", *(site.directory / "data").rglob("*")]
    assert [file.name for file in files if file.stat().st_mode & 0o077] == []
    assert not any(b"11" * 32 in file.read_bytes() for file in files if file.is_file())
    assert f"belongs to a server of cluster {CLUSTER}" in site.refusal()


def test_a_later_rebuild_has_higher_indexes_whichever_snapshot_it_uses(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    began = int(time.time())

    def floor(saved_s: int, rebuilt_s: int, at_index: int = site.saved.index) -> int:
        monkeypatch.setattr("rostra.server.backup.rebuild.time", SimpleNamespace(time=lambda: began + rebuilt_s))
        with site.save(saved_at_ms=(began + saved_s) * 1000, at_index=at_index).open("rb") as file:
            rebuild = Rebuild(open_with_key(file, KEY))
        assert list(rebuild.tables.members.rows) == ["c1"]
        assert list(rebuild.tables.revoked.rows) == ["ab" * 32]
        return rebuild.tables.replaced.rows[""]

    first = floor(-86400, 0)
    assert first > site.saved.index + 10**9
    assert floor(-86400, 3600) > first + 10**8
    assert floor(-60, 3600) > first + 10**8  # a newer snapshot was found
    assert floor(60, 7200, first) > floor(60, 3600, first) > first + 10**9  # a snapshot of the rebuilt cluster


def test_a_rebuild_keeps_links_but_revokes_link_tokens(site: Site) -> None:
    with site.save().open("rb") as file:
        tables = Rebuild(open_with_key(file, KEY)).tables
    assert list(tables.links.rows) == ["dc2"]
    assert tables.link_tokens.rows == {}
    assert tables.link_ca.rows
    assert "PRIVATE KEY" in tables.secrets.rows[LINK_CA_KEY]


@pytest.mark.parametrize("follows", [False, True])
def test_a_rebuild_revokes_only_the_tokens_that_rostra_gave_to_the_lost_servers(
    site: Site, monkeypatch: pytest.MonkeyPatch, follows: bool
) -> None:
    compared = []

    async def reconcile(tables: Any, index: int, now_ms: int) -> Findings:
        compared.append((tables, set(tables.tokens.rows.values())))
        if follows:
            primary = PrimaryRow("dc2", CLUSTER, 2)
            tables.primary.put("", primary)
            tables.replication.put("", ReplicationRow("", primary, index, now_ms))
        return Findings()

    monkeypatch.setattr("rostra.server.federation.rebuilding.reconcile", reconcile)

    done = site.rebuild()

    assert done.status == 0, done.err
    [(tables, before)] = compared
    after = set(tables.tokens.rows.values())
    lost = {row for row in before if (row.description, row.identities) in LOST_TOKENS}
    named = {row for row in after if f"rostra acl token delete -accessor-id={row.accessor}" in done.out}
    assert len(lost) == len(LOST_TOKENS)
    assert before - after == (set() if follows else lost)
    of_operator = {row for row in before if row.description == "in a configuration file"}
    assert named == of_operator | (lost if follows else set())
    assert "agent of s1, from a rebuild" in {row.description for row in after}
