"""A sample of each command of the state machine."""

from annotationlib import Format, get_annotations
from collections import ChainMap
from typing import Any

from msgspec import structs

from rostra.server.state.access import acl, auth_method, workload_tokens
from rostra.server.state.discovery import catalog, coordinate, event, health_guard, prepared_query
from rostra.server.state.engine.rows import RootRow
from rostra.server.state.federation import (
    imported,
    independence,
    lineage,
    link,
    link_admission,
    link_identity,
    link_peering,
    link_withdrawal,
    local_override,
    primary,
    promotion,
    replication,
    site_trust,
    terms,
)
from rostra.server.state.history import commands as history
from rostra.server.state.history import rollback, undo
from rostra.server.state.key_value import kv, lock, session, txn
from rostra.server.state.key_value.kv import DeleteKey
from rostra.server.state.key_value.txn import Transact, transact
from rostra.server.state.membership import cluster, cluster_ca, departure, failure, join_token, operator, revoked
from rostra.server.state.mesh import authority, ca, config_entry, intention, peer_intention
from rostra.server.state.transfer import migration, recovery_key, restore


def sample(cls):
    values: dict[str, Any] = {"str": "x", "bytes": b"x", "int": 1, "bool": True}
    values |= {"Writer": ("x", "x", 1), "Position": (("x", "x", 1), 1)}
    annotations = ChainMap(*(get_annotations(base, format=Format.STRING) for base in cls.__mro__))
    types = {f.name: annotations[f.name] for f in structs.fields(cls) if f.required}
    if cls is Transact:
        return transact([DeleteKey("x")])
    return cls(**{name: values.get(kind, () if kind.startswith("tuple") else {}) for name, kind in types.items()})


CLUSTER = "c0ffee00-0000-4000-8000-000000000000"
NODE_ID = "aaaaaaaa-0000-4000-8000-000000000001"
ROOT = {
    "id": "aa:bb",
    "name": "Rostra CA Root Cert",
    "serial": 7,
    "signing_key_id": "cc:dd",
    "trust_domain": f"{CLUSTER}.consul",
    "not_before_ms": 1_700_000_000_000,
    "not_after_ms": 2_000_000_000_000,
    "cert_pem": "CERT",
    "intermediates_pem": (),
}
#: In an order in which each can be applied.
SAMPLES = {
    command.kind: command
    for command in (
        cluster.Bootstrap(CLUSTER, ((NODE_ID, "s1", "10.0.0.1", "ab" * 32),), "dc1", "CERT", "KEY", 1_700_000_000_000),
        cluster.BindNode("c1", "cd" * 32, "client", "10.0.0.2", NODE_ID, "1.0.0", 8311, 8310),
        cluster.SetMemberStatus("c1", "failed", "cd" * 32),
        cluster.SetVoter("s1", True),
        config_entry.ChangeEntries(
            ({"Kind": "service-resolver", "Name": "web", "Subsets": {"v1": {"OnlyPassing": True}}},),
            ("service-defaults/web",),
            {"service-resolver/web": 0},
        ),
        cluster.NodeReports((("c1", "1.0.0", ("anchor",)),)),
        catalog.Register(
            "n1",
            "10.0.0.2",
            NODE_ID,
            "dc1",
            {"lan": "10.0.0.2"},
            {"rack": "7"},
            False,
            {"id": "web-1", "name": "web", "port": 80, "tags": ("v1",), "meta": {"a": "b"}, "weight_passing": 2},
            ({"id": "serfHealth", "name": "Serf Health Status", "status": "passing"},),
        ),
        session.CreateSession("5e55-1", "n1", "lock", 1000, "delete", 10_000, ("serfHealth",), ()),
        session.RenewSessions(("5e55-1",)),
        kv.SetKey("app/k", b"\x00value", 42, 0, "5e55-1", None),
        session.ExpireSession("5e55-1", 1),
        session.DestroySession("5e55-1"),
        kv.DeleteKey("app/k", 3),
        kv.DeleteTree("app/"),
        intention.SetIntention("web", "db", "allow", "why", {"a": "b"}, NODE_ID),
        intention.DeleteIntention("web", "db"),
        authority.SetAuthority(
            "made the first root",
            0,
            (RootRow("0a", "CA", 1, "0b", f"{CLUSTER}.consul", 1, 2, "ROOT", ("INTERMEDIATE",))._asdict(),),
            {},
            {"leaves_end_ms": 1},
            (),
            {"intermediate:0a": "SEALED"},
        ),
        ca.SetRoot(ROOT, "KEY", ""),
        ca.DropRoot("ee:ff"),
        ca.SetCaConfig({"leaf_cert_ttl_ms": 259_200_000}, 0),
        ca.NextSerial(16),
        catalog.Deregister("n1", "web-1", None),
        cluster.ForgetNode("c1"),
        cluster.StateHash(10_000, (1 << 64) - 1),
        cluster.ReapTombstones("kv", 5),
        cluster.RaiseLevel(3),
        operator.SetAutopilot(False, 300, 100, 3, 5_000, True, 0),
        prepared_query.SetQuery(
            NODE_ID,
            {"name": "geo-", "template": "name_prefix_match", "service": "${name.suffix}", "tags": ("v1", "!old")},
        ),
        prepared_query.DeleteQuery(NODE_ID),
        health_guard.SetGuard(25, 2, 30_000),
        health_guard.ReleaseGuard("web"),
        health_guard.AgeLosses(7),
        coordinate.UpdateCoordinates((("s1", (0.01, *7 * (0.0,)), 1.5, -0.0001, 1e-05),)),
        event.FireEvent(NODE_ID, "deploy", b"\x00v2", "^web", "api", "v1"),
        txn.transact(
            (
                kv.SetKey("txn/k", b"\x00value", 42, 0),
                txn.LookAtKey("txn/k", None, ""),
                txn.LookAtKey("txn/none", is_absent=True),
                txn.LookAtTree("txn/"),
                catalog.Register("n2", "10.0.0.3", cas=0),
                txn.LookAtCatalog("n2"),
                catalog.Deregister("n2", "web-1"),
            )
        ),
        acl.BeginAcls("ab" * 32),
        acl.BootstrapAcls(NODE_ID, "", "cd" * 32, 0),
        acl.SetPolicy(NODE_ID, {"name": "web", "rules": 'service "web" { policy = "write" }', "datacenters": ("dc1",)}),
        acl.SetRole(NODE_ID, {"name": "ops", "policies": (NODE_ID,), "identities": (("node", "n1", ("dc1",)),)}),
        acl.SetToken(
            CLUSTER, {"hash": "ef" * 32, "roles": (NODE_ID,), "expires_ms": 1_800_000_000_000, "is_local": True}
        ),
        auth_method.SetMethod("ci", {"type": "jwt", "config": {"JWKSURL": "https://ci.test/jwks"}}),
        auth_method.SetBinding(NODE_ID, {"method": "ci", "bind_type": "service", "bind_name": "ci-jobs"}),
        auth_method.DeleteBinding(NODE_ID),
        auth_method.DeleteMethod("ci"),
        join_token.SetJoinToken("ab12", {"ca_pem": "pem", "expires_ms": 60_000, "role": "server"}),
        join_token.UseJoinToken("ab12", "n1", "cd" * 32),
        join_token.RevokeJoinToken("ab12"),
        revoked.RevokeKey("n9", "cd" * 32),
        revoked.RestoreKey("cd" * 32),
        cluster_ca.BeginClusterCa("CERT", "KEY"),
        cluster_ca.GoOnWithClusterCa(False),
        cluster_ca.TrustSecret(True),
        authority.ReportBundles("n1", 7, ({"name": "web-sidecar-proxy", "trusts": ("1f:6e",), "shows": "1f:6e"},)),
        acl.AddTokenKey("0a1b2c3d", "sealed:key"),
        acl.EraseTokenSecrets(),
        recovery_key.SetRecoveryKey("0123456789abcdef", bytes(range(32))),
        link.SetLink("dc2", {"cluster_id": NODE_ID, "servers": (("s1", "10.1.0.1", 8300, "0.3.0"),)}),
        link.DeleteLink("dc2"),
        peer_intention.SetPeerIntention("db", {"Name": "web", "Peer": "p", "Action": "allow"}),
        peer_intention.DeletePeerIntention("p", "web", "db"),
        link_admission.SetLinkToken("dc3", "link-ab12", "pem", 60_000),
        link_admission.UseLinkToken("link-ab12", "dc3", {"cluster_id": "third"}),
        link_admission.AdmitLink("dc4", {"cluster_id": "fourth"}, "wan", is_automatic=True, introducer="dc3"),
        link_admission.AcceptLink("dc4"),
        link_withdrawal.WithdrawLink("dc4", 7),
        link_withdrawal.TerminateLink("dc4", 7, "dc4 has removed the link"),
        link_withdrawal.AdoptLink("dc4"),
        link_admission.RemoveLink("dc4", force=True),
        link_peering.SetPeeringToken("east", NODE_ID, {"team": "a"}, "link-cd34", "pem", 60_000),
        link_peering.UsePeeringToken("link-cd34", {"cluster_id": "fifth", "peer_datacenter": "dc1"}, CLUSTER),
        link_peering.EstablishPeering("west", NODE_ID, {}, {"cluster_id": "sixth", "peer_datacenter": "dc1"}, CLUSTER),
        link_peering.DeletePeering("west"),
        link_identity.SetLinkCa("CERT", "KEY", "ab" * 32),
        link_identity.SetWanAddress("s1", "192.0.2.1"),
        local_override.BlockToken(CLUSTER),
        local_override.UnblockToken(CLUSTER),
        local_override.DropObsoleteBlocks(),
        local_override.AddLocalDeny("web", "db"),
        local_override.RemoveLocalDeny("web", "db"),
        acl.DeleteToken(CLUSTER),
        acl.DeleteTokens((CLUSTER,)),
        acl.DeleteRole(NODE_ID),
        acl.DeletePolicy(NODE_ID),
        primary.SetPrimary("dc9", "", 0, if_unset=True),
        replication.ClaimStream("stream-1", "dc9"),
        replication.StageReplicated("stream-1", 0, replication.pack_change("roles", "r", acl.RoleRow("r", "ops"))),
        replication.ApplyReplicated("stream-1", CLUSTER, 1, replication.pack_change("roles", "r", None), 1, 17),
        imported.ClaimImports("dc9", "stream-1"),
        imported.StoreImports("dc9", "stream-1", (("state", "a", "", "", b"\x90", -7),), (("state", "b", "", ""),)),
        imported.SetImportStatus("dc9", False, 1000, 2, "over quota", is_stopped=True),
        imported.PurgeImports("dc9"),
        imported.WantImports("dc9", ("web",), ("db",)),
        site_trust.SetSiteTrust("dc9", CLUSTER, "other.consul", ("ROOT",), "dc1"),
        site_trust.SetSiteReport("dc9", CLUSTER, {"trusts": ("ab",), "waits_for": "a node"}),
        site_trust.ReportSiteRoots("n1", ("ab",), "web-proxy"),
        promotion.ChangePrimary(("dc9", CLUSTER, 1), "dc1", CLUSTER, 2),
        promotion.SuspendWrites("dc9", CLUSTER, 2),
        promotion.HandOver(1000, 999),
        promotion.ResumeWrites(1000),
        independence.ForgetPrimary(),
        lineage.AcceptPosition((("dc9", CLUSTER, 1), 7), b"12345678"),
        terms.BeginTerm(),
        lineage.MarkForked((("dc9", CLUSTER, 1), 7)),
        replication.ConfirmCopy(("dc9", CLUSTER, 1), 7, 1000),
        departure.RecordUsage("n1", "k1", 900_000, ("h1",), ("h2",)),
        departure.CountAbsence(60_000, ("n1",)),
        departure.SuspendTokens("n1", 7),
        departure.RemoveMember("n1", "k1", 7),
        departure.ForgetHolders((("n1", "k1"),)),
        departure.SettleTokens(),
        lock.OpenLocks((("a", 7),)),
        lock.CloseAllLocks(18_000),
        session.TakeAllLocks(),
        failure.FailNode("n1"),
        failure.EndFailedSessions("n1", 7, ("s1",)),
        workload_tokens.LocalizeTokens((("a1", "a2"),)),
        restore.StageState("upload-1", 0, b"\x94\xa5state\x01\x05\x00"),
        restore.ReplaceState("upload-1", 1),
        restore.RaiseIndex(390),
        history.BeginHistory(),
        history.EnableHistory("app/"),
        history.SetHistoryLimits(5, 7, 16),
        history.PruneHistory("kv", 1000, 1 << 20),
        history.PurgeVersions("kv", "app/", is_prefix=True, version=7),
        rollback.RollbackKey("app/port", to_ms=1_700_000_000_123, cas=9),
        rollback.RollbackTree("app/", to_ms=1_700_000_000_123, cas=9),
        undo.UndoWrite(7, 1 << 40, is_partial=True, prefix="app/"),
        history.DisableHistory("app/"),
        restore.DropStagedState("upload-1"),
        migration.BeginMigration(("http://10.0.0.5:8500",), "sealed", ("policies: agent",), 390),
        migration.NoteMigration(0, agents=("n1",)),
        migration.SetHost("n1", True),
        migration.ImportRows(0, (("s9", "n1"),), (("a", b"1", 0, 1, "s9", 7, 8),), ("b",), ("s8",)),
        migration.SetPhase(0, "cutting-over"),
        migration.ClaimMigration(),
    )
}
