"""Certificate precedence on an api-gateway port, when the gateway, its listener and a tcp-route each name one."""

import re
from typing import Any

from rostra.agent.proxies.xds import protos
from rostra.agent.proxies.xds.resources import Compiler, dump
from rostra.agent.proxies.xds.traffic import Inbound, Traffic
from tests.support.agent.xds import AT, SNAPSHOT, upstream
from tests.support.mesh_entries import by_key, entry


def test_sds_of_a_tcp_route_overrides_that_of_the_listener_and_the_gateway() -> None:
    def compiled(general: Any, own: Any, routed: Any) -> tuple[str, list[str]]:
        listener = {"Name": "a", "Port": 1, "Protocol": "tcp", "TLS": own}
        route = entry("tcp-route", "r", Parents=[{"Name": "edge"}], Services=[{"Name": "db", "TLS": routed}])
        given = by_key(entry("api-gateway", "edge", Listeners=[listener], TLS=general), route)
        inbound = Inbound("edge", {"envoy_extra_static_clusters_json": ()}, (), given)
        made = Compiler().compile(SNAPSHOT, Traffic("api-gateway", inbound, (upstream("db", 2),), binds=(AT,)))
        assert all(protos.encode(key[0], body).data for key, body in made.resources.items())
        return str(dump(made).get("listeners", "")), [one.text for one in made.problems]

    def sds(name: str, **more: str) -> Any:
        return {"SDS": {"CertResource": f"cert-{name}", **more}}

    general = sds("gateway", ClusterName="vault") | {"TLSMinVersion": "TLSv1_3"}
    for own, routed, name in ((None, None, "gateway"), (sds("a"), None, "a"), (sds("a"), sds("db"), "db")):
        listeners, problems = compiled(general, own, routed)
        assert re.findall(r"cert-\w+", listeners) == [f"cert-{name}"]
        assert problems == []
        assert "'cluster_name': 'vault'" in listeners
        assert "TLSv1_3" in listeners
    assert "transport_socket" not in compiled(None, None, None)[0]
    listeners, problems = compiled(None, None, sds("db"))
    assert "tcp_proxy" not in listeners
    assert problems == ["port 1 is closed: its tcp-route needs a TLS.SDS.ClusterName"]
