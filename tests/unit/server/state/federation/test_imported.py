"""Imported rows and trust bundles in the state machine: who may write them, who sees them, and what they outlive."""

from typing import Any

import pytest

from rostra.server.state.federation.imported import (
    WANTED_MAX,
    ClaimImports,
    ImportedInstances,
    ImportedServices,
    PurgeImports,
    StoreImports,
    WantImports,
)
from rostra.server.state.federation.link import ACTIVE, FAILING, TERMINATED, DeleteLink, SetLink
from rostra.server.state.federation.site_trust import SetSiteTrust, SiteTrusts
from rostra.wire.errors import Conflict
from rostra.wire.transport.frames import pack
from tests.support.authorizers import Only
from tests.support.state.log import loaded
from tests.support.state.restore import dump, replace

WEB = ImportedInstances("dc2", "Web")
NODE = {"name": "n1", "id": "", "address": "10.9.9.9", "datacenter": "dc2"}
ROW = ("service", "web", "n1", "web", pack((NODE, {"node": "n1", "id": "web", "name": "web"}, "passing", False)), 1)


@pytest.fixture
def linked(log: Any) -> Any:
    log.do(SetLink("dc2", {"state": ACTIVE, "cluster_id": "two"}))
    log.do(ClaimImports("dc2", "first"))
    log.do(StoreImports("dc2", "first", (ROW,)))
    assert log.do(SetSiteTrust("dc2", "two", "two.consul", ("ROOT",), "dc1"))
    return log


def test_imports_are_in_raft_snapshots_and_survive_a_restore_but_are_in_no_backup(linked: Any) -> None:
    instances = linked.ask(WEB)
    trusts = linked.ask(SiteTrusts())
    restarted = loaded(linked.store.capture())
    assert dict(restarted.evaluate(WEB).rows()) == instances
    assert dict(restarted.evaluate(SiteTrusts()).rows()) == trusts
    assert restarted.tables.import_usage == linked.store.tables.import_usage

    backup = dump(linked.store)
    assert not any(text in b"".join(backup) for text in (b"10.9.9.9", b"two.consul"))
    replace(linked, backup)
    assert linked.ask(WEB) == instances
    assert linked.ask(SiteTrusts()) == trusts
    assert instances
    assert trusts


def test_imports_and_trust_stay_while_a_link_fails_and_go_when_it_ends(linked: Any) -> None:
    linked.do(WantImports("dc2", ("db",)))
    linked.do(SetLink("dc2", {"state": FAILING}))
    assert linked.ask(WEB)
    watch_keys = linked.store.evaluate(WEB).watch_keys
    index = linked.index_of(WEB)

    linked.do(SetLink("dc2", {"state": TERMINATED}))
    assert linked.invalidated() & set(watch_keys)
    assert linked.index_of(WEB) > index
    assert not any(map(linked.ask, (WEB, ImportedServices(), SiteTrusts())))

    linked.do(SetLink("dc2", {"state": ACTIVE}))
    with pytest.raises(Conflict, match="still being deleted"):
        linked.do(ClaimImports("dc2", "second"))
    linked.do(PurgeImports("dc2"))
    linked.do(ClaimImports("dc2", "second"))
    assert not linked.ask(WEB)
    assert not linked.store.tables.import_usage


def test_previous_stream_cannot_write(linked: Any) -> None:
    linked.do(ClaimImports("dc2", "second"))
    with pytest.raises(Conflict, match="has ended"):
        linked.do(StoreImports("dc2", "first", deleted=(ROW[:4],)))
    assert linked.ask(WEB)


def test_wanted_services_are_limited(linked: Any) -> None:
    linked.do(WantImports("dc2", tuple(f"s{n}" for n in range(WANTED_MAX))))
    with pytest.raises(Conflict, match=f"at most {WANTED_MAX} services"):
        linked.do(WantImports("dc2", ("another",)))
    assert len(linked.ask(ImportedServices("dc2"))) == WANTED_MAX


def test_trust_domain_belongs_to_one_link(linked: Any) -> None:
    linked.do(SetLink("dc3", {"state": ACTIVE, "cluster_id": "three"}))
    assert not linked.do(SetSiteTrust("dc3", "three", "two.consul", ("OTHER",), "dc1"))
    assert not linked.do(SetSiteTrust("dc3", "previous", "three.consul", ("OTHER",), "dc1"))
    assert list(linked.ask(SiteTrusts())) == ["dc2"]


def test_trust_domain_is_pinned_until_the_link_is_removed(linked: Any) -> None:
    assert not linked.do(SetSiteTrust("dc2", "two", "new.consul", ("OTHER",), "dc1"))
    assert not linked.do(SetSiteTrust("dc2", "two", "", (), ""))
    assert linked.do(SetSiteTrust("dc2", "two", "two.consul", ("ROOT", "NEXT"), "dc1"))
    linked.do(DeleteLink("dc2"))
    linked.do(SetLink("dc2", {"state": ACTIVE, "cluster_id": "two"}))
    assert linked.do(SetSiteTrust("dc2", "two", "new.consul", ("OTHER",), "dc1"))


def test_local_acls_filter_imported_instances(linked: Any) -> None:
    query = ImportedInstances("dc2", "web")
    seen = [bool(linked.store.evaluate(query, Only(prefix)).rows()) for prefix in ("web", "n1", "")]
    assert seen == [False, False, True]
