"""The declared RPC methods are those that a server registers, and keep their released wire names."""

import importlib
import pkgutil
from pathlib import Path

from rostra.wire import methods
from rostra.wire.methods import Method, StreamMethod
from rostra.wire.transport.frames import pack
from tests.support.acl_cluster import AclCluster

#: Nodes of other versions call these. Add new names, but never rename or remove one.
WIRE_NAMES = """
    link.view
    imports.want ca.site-roots
    override.offered primary.dns-token primary.follow primary.hand-over primary.position primary.promote primary.switch
    replication.behind replication.catch-up replication.confirmed replication.status
    link.accept link.establish link.establish-configured link.join link.join-configured link.remove link.token
    acl.check-method acl.explain acl.login acl.logout acl.oidc-callback acl.oidc-url acl.rights acl.seals-secrets
    acl.secrets acl.token acl.who-can audit.read autopilot.health ca.bundles ca.configure ca.import ca.request
    ca.rotate ca.status cluster-ca.rotate cluster-ca.status cluster-ca.trust-secret connect.sign connect.sign-agent
    connections.answer connections.gather connections.orders coordinate.update feature.list flows.answer
    flows.gather flows.questions glance.certificate glance.disks glance.services heard
    join-token.create join.attempts join.found kv.changes
    lock.why log.configure member.force-leave member.leave member.other-instances member.restart
    member.revoke-previous member.usage raft.checksums
    host-denies.list host-denies.report refused-traffic.list refused-traffic.report
    member.revoke node.certificate node.join node.report ping probe.ask probe.orders probe.proof raft.add-peer
    raft.configuration raft.moved raft.remove-peer raft.transfer-leader raft.waiting recovery-key.set
    own-node.deregister own-node.fail-check own-node.rows
    recovery-key.status refusals.list refusals.report seal-key.give seal-key.take server.log server.metrics
    server.conditions status.heavy-client server.telemetry servers session.held session.renew snapshot.preview
    snapshot.restore snapshot.save status.leader status.peers status.time
    traffic.figures traffic.report txn.denied txn.read status.defaults
    link.site-state migration.report migration.status migration.step
    history.undo history.preview-undo history.check-rollback history.preview-purge
    timeline.copy timeline.read timeline.report audit.read-range
    peering.delete peering.establish peering.streams peering.token
"""


def declared() -> list[str]:
    modules = [importlib.import_module(f"{methods.__name__}.{m.name}") for m in pkgutil.iter_modules(methods.__path__)]
    return [value for module in modules for value in vars(module).values() if isinstance(value, Method | StreamMethod)]


def test_wire_names_are_unchanged() -> None:
    assert set(declared()) == set(WIRE_NAMES.split())


def test_method_is_encoded_as_its_name() -> None:
    assert [pack(method) for method in declared()] == [pack(str(method)) for method in declared()]


async def test_declarations_match_registered_handlers(tmp_path: Path) -> None:
    async with AclCluster(tmp_path, size=1) as cluster:
        handlers = (await cluster.leading()).endpoint.dispatcher._handlers
        registered = {name: handler.streams for name, handler in handlers.items()}
        assert registered == {method: isinstance(method, StreamMethod) for method in declared()}
