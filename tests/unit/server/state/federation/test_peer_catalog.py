"""The queries behind `?peer=`: what they show, to whom, and when their watches are told of a change."""

import random
from typing import Any

import pytest

from rostra.server.state.federation.imported import ClaimImports, StoreImports
from rostra.server.state.federation.link import ACTIVE, SetLink
from rostra.server.state.federation.link_peering import DeletePeering, EstablishPeering
from rostra.server.state.federation.peer_catalog import (
    PeerChecks,
    PeerInstances,
    PeerNodeChecks,
    PeerNodes,
    PeerNodeServices,
    PeerServiceNames,
    PeerServices,
)
from rostra.wire.transport.frames import pack
from tests.support.authorizers import Only
from tests.support.state.log import loaded


def queries(peer: str) -> list[Any]:
    whole = [of(peer) for of in (PeerNodes, PeerServiceNames, PeerServices, PeerChecks)]
    return [*whole, PeerInstances(peer, "WEB"), PeerNodeServices(peer, "n1"), PeerNodeChecks(peer, "n1")]


def row(name: str = "web", node: str = "N1", service_id: str = "a", tag: str = "v1", status: str = "passing") -> Any:
    service = {"node": node, "id": service_id, "name": name, "tags": (tag,)}
    data = pack(({"name": node, "id": "", "address": "192.0.2.1", "datacenter": "dc1"}, service, status, False))
    return "service", name.lower(), node, service_id, data, 1


@pytest.fixture
def peered(log: Any) -> Any:
    log.do(EstablishPeering("east", "id", {}, {"cluster_id": "two", "peer_datacenter": "dc1"}, "its id"))
    log.do(ClaimImports("east", "stream"))
    return log


def test_only_an_existing_peering_has_rows_and_only_for_those_who_may_read_them(peered: Any) -> None:
    peered.do(SetLink("dc2", {"state": ACTIVE, "cluster_id": "three"}))
    peered.do(ClaimImports("dc2", "stream"))
    for site in ("east", "dc2"):
        peered.do(StoreImports(site, "stream", (row(),)))
    for query in queries("east"):
        rows = peered.ask(query)
        assert rows
        assert not any(query.visible(Only("other"), key, one) for key, one in rows.items())
    assert not any(map(peered.ask, queries("dc2") + queries("other")))

    watch_keys = [set(peered.store.evaluate(query).watch_keys) for query in queries("east")]
    peered.do(DeletePeering("east"))
    assert all(peered.invalidated() & keys for keys in watch_keys)
    assert not any(map(peered.ask, queries("east")))


def test_every_change_of_a_result_raises_its_index_and_survives_a_restart(peered: Any) -> None:
    chance = random.Random(1)
    choices = (("web", "Web", "db"), ("N1", "n1", "n2"), "ab", "xy", ("passing", ""))
    for _ in range(150):
        before = [(peered.ask(query), peered.index_of(query)) for query in queries("east")]
        one = row(*map(chance.choice, choices))
        peered.do(StoreImports("east", "stream", *(((one,), ()) if chance.random() < 0.4 else ((), (one[:4],)))))
        for query, (rows, index) in zip(queries("east"), before):
            assert peered.ask(query) == rows or peered.index_of(query) > index, query
    restarted = loaded(peered.store.capture())
    assert restarted.tables.peer_indexes == peered.store.tables.peer_indexes != {}
