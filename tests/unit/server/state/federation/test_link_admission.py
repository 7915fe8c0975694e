import pytest

from rostra.server.state.federation import link_admission
from rostra.server.state.federation.link_admission import (
    BY_TOKEN,
    BY_WAN,
    WAITING_MAX,
    AcceptLink,
    AdmitLink,
    RemoveLink,
)
from rostra.wire.errors import Conflict


def asks(name, cluster="", ca="CA", **more):
    return AdmitLink(name, {"cluster_id": cluster or f"cluster-{name}", "ca_pems": (ca,)}, BY_WAN, **more)


def link(log, name):
    return log.store.tables.links.get(name)


def test_only_an_accepted_request_replaces_a_waiting_link(log):
    assert log.do(asks("far")) == log.do(asks("far", ca="OTHER")) == "waiting"
    assert link(log, "far").ca_pems == ("CA",)
    with pytest.raises(Conflict, match="another link to far is waiting"):
        log.do(asks("far", "other"))
    assert log.do(asks("far", "other", "OTHER", is_accepted=True)) == "establishing"
    assert link(log, "far").cluster_id == "other"
    assert link(log, "far").ca_pems == ("OTHER",)


def test_request_never_changes_the_ca_of_an_accepted_link(log):
    log.do(asks("far"))
    log.do(AcceptLink("far"))
    log.do(asks("far", ca="OTHER", is_accepted=True))
    assert link(log, "far").ca_pems == ("CA",)
    with pytest.raises(Conflict, match="another cluster is already linked as far"):
        log.do(asks("far", "other", is_accepted=True))
    with pytest.raises(Conflict, match="is already linked as far"):
        log.do(asks("alias", "cluster-far", is_accepted=True))


def test_link_is_established_once_per_token(log):
    command = AdmitLink("far", {"cluster_id": "c"}, BY_TOKEN, is_accepted=True, token_id="link-1")
    log.do(command)
    first = link(log, "far")
    log.do(command)
    assert link(log, "far") == first


def test_waiting_links_are_limited(log):
    for number in range(WAITING_MAX):
        log.do(asks(f"far{number}"))
    with pytest.raises(Conflict, match="links are already waiting"):
        log.do(asks("more"))
    assert log.do(asks("more", is_accepted=True)) == "establishing"


def test_removal_is_remembered_for_that_cluster_and_the_oldest_is_forgotten(log, monkeypatch):
    monkeypatch.setattr(link_admission, "REMOVED_MAX", 2)
    for name in "abc":
        log.do(asks(name))
        log.do(RemoveLink(name))
    assert [log.do(asks(name, is_automatic=True)) for name in "abc"] == ["waiting", "removed", "removed"]
    assert log.do(asks("b", "rebuilt", is_automatic=True)) == "waiting"


def test_only_an_accepted_request_adds_addresses(log):
    def offers(host, **more):
        return AdmitLink("far", {"cluster_id": "c", "addresses": ((host, 8300),)}, BY_WAN, **more)

    log.do(offers("first", is_accepted=True))
    log.do(offers("unaccepted"))
    log.do(offers("second", is_accepted=True))
    assert link(log, "far").addresses == (("second", 8300), ("first", 8300))
