"""The agent fetches a jwt-provider's keys as its entry says, and keeps the last good ones."""

import base64
import json
import os
import threading
from contextlib import closing

import pytest

from rostra.agent.proxies.envoy.credentials import key_watches
from rostra.agent.proxies.envoy.credentials.file_resources import FileResources
from rostra.agent.proxies.envoy.credentials.file_watches import FileWatches
from rostra.agent.proxies.envoy.credentials.key_watches import fetch_keys, normalized
from rostra.agent.proxies.xds.filters import jwt, jwt_keys
from rostra.agent.proxies.xds.shapes import EXTENSIONS, Compiled, Own
from rostra.runtime.clients.http_client import NotConnected, Unreachable
from rostra.runtime.concurrency.tasks import Tasks
from tests.support.identity_provider import running_provider
from tests.support.mesh.gateway_files import serving
from tests.support.mesh_certs import MeshCA
from tests.support.mesh_entries import entry
from tests.support.traffic import App
from tests.support.waiting import eventually

FILTER = EXTENSIONS, "public~jwt"


def resources(url, targets=(), **remote):
    provider = entry("jwt-provider", "sso", JSONWebKeySet={"Remote": {"URI": url, "RequestTimeoutMs": 60_000} | remote})
    compiled = Compiled(Own("api", "test.consul", "dc1", True, {}, targets, ""))
    jwt.add_filter(compiled, "public", {"sso": provider | {"CacheConfig": {"Size": 9}}})
    return compiled.resources


async def fetched(url, **options):
    ((source, settings),) = jwt_keys.remote_sources(FILTER, resources(url, **options)).items()
    return json.loads(await fetch_keys(source.url, source.ca_pem, settings))


@pytest.fixture
def issuer():
    with running_provider() as provider:
        yield provider


@pytest.fixture
async def watches(tmp_path, monkeypatch):
    monkeypatch.setattr(key_watches, "FIRST_FETCH_S", 60)
    tasks = Tasks("test")
    yield FileWatches(tasks, lambda: tmp_path)
    await tasks.stop()


async def following(watches, url, by_hand=False):
    files = FileResources(watches, lambda: None, by_hand=by_hand)
    files.follow(resources(url))
    return files, (await files.changes())[FILTER].data


async def test_proxies_share_fetches_and_unknown_keys_are_throttled(issuer, watches, monkeypatch):
    monkeypatch.setattr(key_watches, "REFETCH_S", 500)
    files, _ = await following(watches, issuer.url)
    issuer.add_key("new")
    for _ in range(20):
        watches.keys.refetch("sso")
        assert b'"kid": "1"' in (await following(watches, issuer.url))[1]
    assert len(issuer.requests) == 1
    monkeypatch.setattr(key_watches, "REFETCH_S", 0)
    watches.keys.refetch("sso")
    assert b'"kid": "new"' in (await eventually(files.changes))[FILTER].data
    assert len(issuer.requests) == 2


async def test_unused_watch_ends(issuer, watches, monkeypatch):
    monkeypatch.setattr(key_watches, "UNUSED_S", 0.01)
    files, _ = await following(watches, issuer.url)
    files.follow({})
    await eventually(lambda: not watches.keys.watches)


async def test_failing_provider_is_not_left_to_envoy_which_would_ask_for_each_token(issuer, watches):
    issuer.responses["/?secret"] = 503, b""
    files, sent = await following(watches, f"{issuer.url}/?secret")
    assert issuer.url.encode() not in sent
    problem = files.key_problems()["sso"]
    assert f"{issuer.url}/: it responds with an error status (503)" in problem.text
    assert problem.effect == "refuses-some"


async def test_envoy_started_by_hand_fetches_itself_and_caches_no_tokens(issuer, watches):
    assert issuer.url.encode() in (await following(watches, issuer.url, by_hand=True))[1]
    assert not watches.keys.watches
    body = resources(issuer.url)[FILTER]
    jwt_keys.insert_keys(FILTER, body, {})
    assert "jwt_cache_config" not in str(body)


@pytest.mark.parametrize(("status", "requests"), [(503, 3), (404, 1), (302, 1)])
async def test_only_server_errors_are_retried(issuer, status, requests):
    issuer.responses["/"] = status, b""
    with pytest.raises(Unreachable):
        await fetched(issuer.url, RetryPolicy={"NumRetries": 2, "RetryPolicyBackOff": {"BaseInterval": "2ms"}})
    assert len(issuer.requests) == requests


async def test_check_targets_applies(issuer):
    with pytest.raises(NotConnected, match="check_targets"):
        await fetched(issuer.url, targets=("127.9.0.0/16",))
    assert not issuer.requests


async def test_server_needs_a_trusted_unrevoked_certificate_for_its_name(tmp_path):
    authority = MeshCA()
    pem = authority.cert_pem
    other = MeshCA().cert_pem
    leaf = authority.leaf("issuer", dns_names=("localhost",))
    (tmp_path / "cert").write_text(leaf.cert_pem)
    (tmp_path / "key").write_text(leaf.key_pem)
    crl = authority.revocation_list(leaf.cert_pem)
    roots_crl = authority.revocation_list(pem)
    unrelated_crl = authority.revocation_list(authority.leaf("other").cert_pem)
    namesakes_crl = MeshCA().revocation_list(pem)  # the same issuer's name and serial number, but another key

    def trusting(host="localhost", **ca):
        return fetched(f"https://{host}:{app.port}/", JWKSCluster={"TLSCertificates": {"TrustedCA": ca}})

    with closing(App("127.0.0.1", "issuer", serving(tmp_path))) as app:
        app.page = {"keys": [{"kid": "1"}]}
        assert await trusting(InlineString=f"# é\n{pem}") == app.page
        assert await trusting(InlineString=pem + unrelated_crl) == app.page
        assert await trusting(InlineString=pem + unrelated_crl + namesakes_crl) == app.page
        assert await trusting(InlineBytes=base64.b64encode(pem.encode()).decode()) == app.page
        for host, ca in (
            ("localhost", other),
            ("127.0.0.1", pem),
            ("localhost", pem + crl),
            ("localhost", pem + roots_crl),
        ):
            with pytest.raises(Unreachable, match="not trusted"):
                await trusting(host, InlineString=ca)
        with pytest.raises(NotConnected, match="cannot read any CA"):
            await trusting(EnvironmentVariable="CA")


def test_malformed_key_sets_are_refused():
    for body in (b"", b"\xff", b"[]", b"{}", b'{"keys": []}', b'{"keys": 1}', b'{"error": "x"}', b"[" * 100_000):
        with pytest.raises(Unreachable, match="not a key set"):
            normalized(body)


def test_order_of_keys_is_no_change():
    assert normalized(b'{"keys": [{"a": 1, "b": 2}, {}]}') == normalized(b'{"keys": [{}, {"b": 2, "a": 1}], "at": 5}')


async def test_provider_that_is_used_again_starts_with_its_current_keys(issuer, watches):
    files, _ = await following(watches, issuer.url)
    files.follow(resources(issuer.url))
    assert not await files.changes()
    files.follow({})
    issuer.add_key("new")
    assert b'"kid": "new"' in (await following(watches, issuer.url))[1]
    assert len(issuer.requests) == 2


async def test_hung_disk_does_not_delay_new_keys(issuer, watches, monkeypatch):
    disk_works = threading.Event()
    monkeypatch.setattr(os, "fsync", lambda _fd: disk_works.wait(120))
    monkeypatch.setattr(key_watches, "REFETCH_S", 0)
    monkeypatch.setattr(key_watches, "STORE_S", 0.01, raising=False)
    await following(watches, issuer.url)
    (watch,) = watches.keys.watches.values()
    try:
        for name in ("second", "third"):
            watch.answered(watch.keys, "")
            issuer.add_key(name)
            watch.refetch()
            await eventually(lambda name=name: name in watch.keys)
        watch.answered(watch.keys, "")
    finally:
        disk_works.set()
    await eventually(lambda: watch.stored_at.exists() and "third" in watch.stored_at.read_text())
