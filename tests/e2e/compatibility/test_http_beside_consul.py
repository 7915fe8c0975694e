"""The requests of `http_beside_consul/*.txt` to a real Consul and to an agent: equal answers, or a named reason.

A file is a story: its requests are sent in order, each to both. A line is `METHOD PATH BODY`; `{a,b}` in method or path
makes a request of each, `<x*600>` is 600 times x. Indented lines below it say more:

    Name: value                 a header of the request
    keep NAME                   `$NAME` is from now on the `ID` of the answer, on each side its own
    keep NAME from FIELD        the same of another field, or of a header
    await STATUS                repeat the request until both answer with this status, and only then compare
    differs in ASPECTS: TOPIC   known to differ; TOPIC begins a topic of the manual's differences or of differences.toml

An unknown difference fails the test, and so does a known one that is gone. So the share of equal answers follows
from the files alone, and is the same in every run.
"""

import re
from collections import defaultdict
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest

from rostra.agent.api.routes import all_routes
from rostra.agent.http.parameters import BLOCKING, EVERYWHERE, MODES
from rostra.agent.http.routing import Route, Router
from tests.support.consul.differences import is_listed
from tests.support.consul.permissions import ACLS
from tests.support.consul.scripted_requests import (
    FILES,
    HEADERS,
    STORIES,
    Beside,
    requests,
)
from tests.support.processes import Agent, Processes, eventually, new_host
from tests.support.real_consul import Asked, needs_consul, running_consul

pytestmark = [pytest.mark.slow, pytest.mark.e2e]

#: Requests to agents whose ACLs deny what no rule allows.
CLOSED = sorted(STORIES.glob("closed/*.txt"))
#: What is compared, and how many in a hundred requests have to be equal.
BARS = {"status": 99.0, "headers": 98.0, "shape": 98.0, "values": 98.0}
#: The same for the requests about the mesh alone.
MESH = ("/v1/config", "/v1/discovery-chain", "/v1/connect/")
MESH_BARS = {"status": 99.0, "shape": 97.0, "values": 97.0}


# -- the files ---------------------------------------------------------------------------------------------------------


# -- comparing ---------------------------------------------------------------------------------------------------------


# -- asking ------------------------------------------------------------------------------------------------------------


def _knows_its_token(ask: Asked) -> bool:
    return ask("GET", "/v1/acl/token/self")[0] == 200


def _has_its_place(ask: Asked) -> bool:
    return ask("GET", "/v1/coordinate/node/o")[0] == 200


@pytest.fixture(scope="module")
def beside(module_processes: Processes) -> Iterator[Beside]:
    yield from _side_by_side(module_processes)


@pytest.fixture(scope="module")
def closed_beside(module_processes: Processes) -> Iterator[Beside]:
    yield from _side_by_side(module_processes, f"-hcl={ACLS % 'deny'}")


def _side_by_side(processes: Processes, *settings: str) -> Iterator[Beside]:
    ours: Agent = processes.dev("o", "-ui=false", *settings)
    ports = ours.ports
    flags = ("-serf-wan-port=8302", "-ui=false", *settings)
    with running_consul(*flags, host=new_host(), ports=(ports.http, ports.server, ports.serf)) as theirs:
        asked = Asked(ours.host, ports.http), Asked(*theirs)
        if settings:
            for ask in asked:
                eventually("the first token is there", partial(_knows_its_token, ask))
        for ask in asked:  # which `near` needs, and agents send it by themselves some time later
            ask("PUT", "/v1/coordinate/update", {"Node": "o", "Coord": {"Error": 1.5, "Vec": 8 * [0]}})
            eventually("a node has its place", partial(_has_its_place, ask))
        yield Beside(*asked)
        for ask in asked:
            ask.close()
    ours.process.stop()


@needs_consul
@pytest.mark.parametrize("file", FILES, ids=lambda file: file.stem)
def test_responses_match_consul_or_have_a_known_difference(file: Path, beside: Beside) -> None:
    wrong = [found for scripted in requests(file.read_text()) if (found := beside.play(scripted))]
    assert not wrong, "\n" + "\n".join(wrong)


@needs_consul
@pytest.mark.parametrize("file", CLOSED, ids=lambda file: file.stem)
def test_acl_denials_and_filtering_match_consul(file: Path, closed_beside: Beside) -> None:
    wrong = [found for scripted in requests(file.read_text()) if (found := closed_beside.play(scripted))]
    assert not wrong, "\n" + "\n".join(wrong)


@needs_consul
def test_nearly_all_responses_match(beside: Beside, record_property: Callable[[str, object], None]) -> None:
    if len(beside.played) < sum(1 for file in FILES for _ in requests(file.read_text())):
        pytest.skip("not all files were played")
    for what, begins, bars in (("requests", ("",), BARS), ("requests about the mesh", MESH, MESH_BARS)):
        found = [aspects for path, aspects in beside.played if path.startswith(begins)]
        assert len(found) >= 150, what
        shares = {aspect: 100 * sum(aspect not in one for one in found) / len(found) for aspect in bars}
        told = ", ".join(f"{aspect} {share:.1f} %" for aspect, share in shares.items())
        told = f"{len(found)} {what} beside Consul, equal: {told}; {sum(map(bool, found))} differ"
        record_property("told", told)
        assert all(shares[aspect] >= bar for aspect, bar in bars.items()), told
    assert beside.headers == HEADERS.keys(), "some headers do not differ any more"


def test_every_known_difference_has_its_row_in_the_docs() -> None:
    scripted = [one for file in FILES + CLOSED for one in requests(file.read_text())]
    assert not {one.why for one in scripted if one.differs and not is_listed(one.why, one.differs)}
    assert not [why for why in HEADERS.values() if not is_listed(why)]


#: What Consul 1.8.7 has not, and what would end both.
ONLY_OURS = re.compile(
    "/v1/(acl/(explain|oidc|templated-polic|who-can)"
    "|agent/(connect/(prox|envoy|flows|ca/site-roots)|dns|leave|metrics/(certificates|proxies|stream)|version)"
    "|connect/ca/(chain|csr|health|rotation|status)|connect/(connections|flows|traffic)"
    "|connect/intentions/exact|operator/(audit|autopilot/state|cluster-ca|features|guard|join|node|raft/transfer-leader)).*"
    "|/v1/operator/(recovery-key|revoked|usage|utilization)|/v1/snapshot/preview"
    "|/v1/(peering|(ex|im)ported-services|rostra/|internal/(federation-state|ui/(exported-services|metrics-proxy)))"
    "|/v1/(operator|agent)/migration|/v1/agent/(backup-result|conditions|offline)"
    "|/v1/internal/ui/(catalog-overview|gateway-intentions|service-topology)"
    "|/v1/internal/recovery-report"
    "|/v1/connect/host-denies"
    "|/v1/internal/(page/|refused-(registrations|traffic)|registration-problems)|/v1/connect/intentions/(explain|lint)"
    "|POST /v1/operator/raft/peer|PUT /v1/agent/service/register/preview|/v1/config/(apply|lint|schema)"
    "|/v1/(link|internal/(link-diagnosis|mesh-check)|operator/(overrides|primary))"
)


#: Consul 1.8.7 ignores `?filter` on these.
_FILTERED_LATER = {"/v1/catalog/services", "/v1/agent/members", "/v1/config/{entry}"}


def test_every_route_and_parameter_is_compared() -> None:
    router = Router(all_routes())
    asked = defaultdict[Route, set[str]](set)
    for scripted in (scripted for file in FILES + CLOSED for scripted in requests(file.read_text())):
        path, _, query = scripted.path.partition("?")
        if (match := router.find(path)) and (route := match.routes.get(scripted.method)):
            asked[route] |= {pair.partition("=")[0] for pair in query.split("&")} | {""}
    missing = {}
    for route in all_routes():
        if not ONLY_OURS.search(f"{route.method} {route.path}"):
            wanted = {"", *(route.query or ())} - EVERYWHERE
            wanted -= {"explain", "why", "keep", "force", "check-revocations", "create-token", "mesh"}
            wanted -= {"cas", "expanded", "servicename", *MODES, *BLOCKING} if "/acl/" in route.path else set()
            wanted -= {"peer", "merge-central-config"} | ({"filter"} if route.path in _FILTERED_LATER else set())
            wanted -= {"wan"} if "force-leave" in route.path else set()  # newer than Consul 1.8.7
            missing[f"{route.method} {route.path}"] = wanted - asked[route]
    assert not {route: names for route, names in missing.items() if names}
