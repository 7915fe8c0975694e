"""The proxies of an attached host that block `finalize`, and the conditions for moving its gRPC ports."""

from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from rostra.agent.migration import grpc_ports
from rostra.agent.migration.attachment import Attachment
from rostra.agent.migration.services import FollowedServices
from rostra.agent.settings.table import Config
from rostra.runtime.migration.front import Port, with_grpc
from rostra.wire.errors import Conflict

PORTS = [Port("dns", "127.0.0.1", 8600, 28502), Port("grpc", "127.0.0.1", 8502, 0), Port("grpc_tls", "::", 8503, 0)]
KINDS = {
    "_nomad-client-a": "",
    "_nomad-server-a": "",
    "_nomad-task-a": "",
    "_nomad-task-a-sidecar-proxy": "connect-proxy",
    "ingress": "ingress-gateway",
    "web": "",
    "web-sidecar-proxy": "connect-proxy",
}
PROXIES = ["_nomad-task-a-sidecar-proxy", "ingress"]
WITH_TLS = {"GRPCTLSAddrs": ["tcp://[::]:8503"]}


@pytest.fixture
def host(monkeypatch):
    def create(ports=PORTS, has_shared_root=True, **settings):
        monkeypatch.setattr(grpc_ports, "has_shared_root", AsyncMock(return_value=has_shared_root))
        settings = {"GRPCAddrs": ["tcp://127.0.0.1:8502"], "ConnectEnabled": True} | settings
        copies = {name: SimpleNamespace(row=SimpleNamespace(kind=kind)) for name, kind in KINDS.items()}
        agent = SimpleNamespace(config=Config(), local=SimpleNamespace(services=copies))
        consul = SimpleNamespace(read=AsyncMock(return_value={"DebugConfig": settings}))
        return grpc_ports.GrpcPorts(agent, consul, Attachment("", ports=ports, services=list(KINDS)))

    return create


def test_grpc_front_ports_follow_the_others_and_can_be_removed():
    moved = with_grpc(PORTS, is_moved=True)

    assert [port.front for port in moved] == [28502, 28503, 28504]
    assert with_grpc(moved, is_moved=False) == PORTS


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ({}, ["_nomad-client-a", *PROXIES]),
        ({"has_shared_root": False}, PROXIES),
        ({"GRPCAddrs": []}, []),
        ({"ports": with_grpc(PORTS, is_moved=True)}, []),
    ],
)
async def test_envoys_depend_on_consul_while_it_has_the_grpc_port(host, given, expected):
    grpc = host(**given)

    await grpc.inspect()

    assert grpc.dependents() == expected


def test_restarted_agent_reports_all_proxies_before_it_has_read_consul(host):
    services = FollowedServices(None, None, Attachment("", services=list(KINDS)), None)

    assert services.with_sidecar == ["web"]
    assert host().dependents() == ["_nomad-client-a", *PROXIES]


@pytest.mark.parametrize(
    ("given", "remedy"),
    [
        ({"has_shared_root": False}, "share-root"),
        ({"GRPCAddrs": ["unix:///run/grpc.sock"]}, "use a TCP address"),
        (WITH_TLS, "cert_file"),
        (WITH_TLS | {"TLS": {"GRPC": {"VerifyIncoming": True}}}, "verify_incoming"),
    ],
)
async def test_ports_do_not_move_unless_rostra_can_serve_them_as_consul_does(host, given, remedy):
    with pytest.raises(Conflict, match=remedy):
        await host(**given).check()
