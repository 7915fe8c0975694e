"""A sample proxy snapshot and upstreams, from which xDS resources are compiled."""

from typing import Any

from rostra.agent.proxies.xds.traffic import Outbound
from rostra.connect_proxy.snapshot import Address, Endpoint, Leaf, ProxySnapshot
from rostra.mesh.chain import Options, compile_chain
from tests.support.mesh_entries import by_key
from tests.support.traffic import example

AT = Address("10.0.0.1", 21000)
LEAF = Leaf("a leaf", "its key")
TIERS = ((Endpoint("10.0.0.2", 21000),),)
SNAPSHOT = ProxySnapshot("p", "api", "td.consul", "dc1", LEAF, ("a root",), AT, Address("127.0.0.1", 80))


def entries(*headings: str) -> Any:
    return by_key(*(one for heading in headings for one in example(heading)))


def upstream(name: str, port: int, *headings: str) -> Outbound:
    chain = compile_chain(name, entries(*headings).get, Options("dc1", "td.consul")).chain
    return Outbound(chain, {}, dict.fromkeys(chain["Targets"], TIERS), Address("127.0.0.1", port))
