"""The compiler marks what protects, so that no fallback admits more than the version that Envoy has rejected."""

import json
import random

import pytest
from msgspec.structs import replace

from rostra.agent.proxies.envoy.previous_versions import PreviousVersions
from rostra.agent.proxies.xds import protos
from rostra.agent.proxies.xds.fallback_search import Search
from rostra.agent.proxies.xds.resources import Compiler
from rostra.agent.proxies.xds.shapes import LISTENERS, SECRETS
from rostra.agent.proxies.xds.traffic import Inbound, Setting, Traffic
from rostra.mesh.kinds.intentions import intentions_of
from tests.support.agent.xds import SNAPSHOT
from tests.support.mesh.extensions import authorization, defaults, script
from tests.support.mesh_entries import by_key, entry, intentions
from tests.support.waiting import eventually

PUBLIC = LISTENERS, "public_listener:10.0.0.1:21000"
CALLERS = SECRETS, "callers:api"
LUA = "type.googleapis.com/envoy.extensions.filters.http.lua.v3.Lua"


def incoming(**settings):
    return entry("mesh", "mesh", HTTP={"Incoming": {"RequestNormalization": settings}})


def authorizing(port):
    return defaults(authorization({"GrpcService": {"Target": {"URI": f"127.0.0.1:{port}"}}}))


def hatch(source):
    config = {"@type": LUA, "inlineCode": source}
    chain = {"filters": [{"name": "a", "typedConfig": config}]}
    return {"envoy_public_listener_json": [{"name": PUBLIC[1], "filterChains": [chain]}]}


#: By setting: whether it protects, and its entries and proxy configuration for a number.
SETTINGS = {
    "required script": (True, lambda n: ([defaults(script(f"-- {n}"))], {})),
    "authorization server": (True, lambda n: ([authorizing(9000 + n)], {})),
    "merged slashes": (True, lambda n: ([incoming(MergeSlashes=bool(n))], {})),
    "underscores": (True, lambda n: ([incoming(HeadersWithUnderscoresAction=["ALLOW", "DROP_HEADER"][n])], {})),
    "TLS": (True, lambda n: ([entry("mesh", "mesh", TLS={"Incoming": {"TLSMinVersion": f"TLSv1_{2 + n}"}})], {})),
    "escape hatch": (True, lambda n: ([], hatch(f"-- {n}"))),
    "optional script": (False, lambda n: ([defaults(script(f"-- {n}", required=False))], {})),
    "connection limit": (False, lambda n: ([], {"max_inbound_connections": 10 + n})),
}


def compiled(entries, config, *, rules=(), **traffic):
    own = Inbound("api", {"protocol": "http"} | config, tuple(rules), by_key(*entries))
    given = Traffic("connect-proxy", own, may_run_scripts=True, **traffic)
    return Compiler().compile(replace(SNAPSHOT, default_allow=False), given)


def listener(setting, number):
    return protos.encode(LISTENERS, compiled(*SETTINGS[setting][1](number)).resources[PUBLIC])


def fallback(key, rejected, previous, **options):
    """Return the first fallback, which Envoy accepts."""
    return Search(key, rejected, None, previous, **options).next("").body


def is_open(body):
    return any(chain.get("filters") for chain in body["filter_chains"])


async def after_a_restart(path, version):
    before = PreviousVersions(path)
    await before.load()
    before.versions[PUBLIC] = version
    before.save()
    await eventually(path.exists)
    after = PreviousVersions(path)
    await after.load()
    return after.versions[PUBLIC]


@pytest.mark.parametrize("is_stored", [False, True], ids=["in memory", "stored"])
@pytest.mark.parametrize("old", [0, 1])
@pytest.mark.parametrize("setting", SETTINGS)
async def test_previous_listener_serves_unless_a_protection_has_changed(tmp_path, setting, old, is_stored):
    previous = listener(setting, old)
    wanted = listener(setting, 1 - old)
    assert previous.version != wanted.version
    if is_stored:
        previous = await after_a_restart(tmp_path / "previous", previous)
    assert is_open(fallback(PUBLIC, wanted, previous)) is not SETTINGS[setting][0]


def test_version_that_an_earlier_release_stored_without_marks_still_serves():
    wanted = listener("required script", 0)
    previous = wanted._replace(version="other|1", body=json.loads(json.dumps(wanted.body)))
    assert is_open(fallback(PUBLIC, wanted, previous))
    assert not is_open(fallback(PUBLIC, listener("required script", 1), previous))


def callers(sources, protocol="tcp", **traffic):
    rules = intentions_of(intentions("api", **dict.fromkeys(sources, "allow")))
    return compiled([], {"protocol": protocol}, rules=rules, **traffic)


def accepted(body):
    patterns = (one["matcher"] for one in body["validation_context"]["match_typed_subject_alt_names"])
    return {one["safe_regex"]["regex"].rpartition("/")[2] if "safe_regex" in one else None for one in patterns}


@pytest.mark.parametrize("seed", range(20))
def test_rejected_callers_admit_nobody_whom_the_new_intentions_deny(seed):
    chance = random.Random(seed)
    before, after = ({*chance.sample("abcde", chance.randint(1, 3))} for _ in range(2))
    previous, wanted = (protos.encode(SECRETS, callers(one).resources[CALLERS]) for one in (before, after))
    assert accepted(fallback(CALLERS, wanted, previous)) == (before & after or {None})
    assert accepted(fallback(CALLERS, wanted, previous, is_backed_up=True)) == before


def test_rejected_callers_of_an_http_service_stay_because_its_routes_decide():
    previous, wanted = (protos.encode(SECRETS, callers(one, "http").resources[CALLERS]) for one in ("a", "b"))
    assert accepted(fallback(CALLERS, wanted, previous)) == {"a"}


def test_callers_are_backed_up_by_the_resource_that_has_the_rbac_filter():
    assert callers("a").also_enforcing(CALLERS) == [PUBLIC]
    assert callers("a", setting=Setting(connections_log="log")).also_enforcing(CALLERS) == [
        ("extensions", "public_listener")
    ]
