from typing import Any

import pytest

from rostra.agent.checks import kinds
from rostra.agent.checks.spec import CheckSpec
from rostra.agent.definitions.definition import Scripts, ScriptsDisabled, parse_check
from rostra.runtime.network.targets import ANYWHERE
from rostra.wire.errors import BadRequest

EVERY = "1s"
ASKING: dict[str, dict[str, Any]] = {
    "http": {"HTTP": "http://h", "Interval": EVERY},
    "tcp": {"TCP": "h:1", "Interval": EVERY},
    "script": {"ScriptArgs": ["true"], "Interval": EVERY},
    "ttl": {"TTL": "10s"},
    "alias": {"AliasService": "web"},
    "grpc": {"GRPC": "h:1/web", "GRPCUseTLS": True, "Interval": EVERY},
    "udp": {"UDP": "h:1", "Interval": EVERY},
    "h2ping": {"H2PING": "h:1", "H2PingUseTLS": False, "Interval": EVERY},
    "docker": {"DockerContainerID": "x", "Args": ["true"], "Interval": EVERY},
    "os_service": {"OSService": "web.service", "Interval": EVERY},
}


@pytest.mark.parametrize("name", ASKING)
def test_fields_select_check_type(name: str) -> None:
    spec = parse_check({"Name": "c", **ASKING[name]})
    assert spec.type == kinds.of(spec).name == name
    assert (kinds.of(spec).probe is None) == (name in ("ttl", "alias"))


def test_every_check_type_is_covered() -> None:
    assert set(ASKING) == {kind.name for kind in kinds.KINDS}


@pytest.mark.parametrize(
    ("fields", "problem"),
    [
        ({"DockerContainerID": "x", "Interval": EVERY}, "TTL must be > 0 for TTL checks"),
        ({"HTTP": "http://h", "AliasService": "web", "Interval": EVERY}, "Interval cannot be set for Alias checks"),
        ({"AliasService": "web", "TTL": "1s"}, "TTL must be not be set for Alias checks"),
        ({"TCP": "h:1", "TTL": "1s"}, "Interval must be > 0 for Script, HTTP, or TCP checks"),
    ],
)
def test_conflicting_check_fields_are_refused(fields: dict[str, Any], problem: str) -> None:
    with pytest.raises(BadRequest) as caught:
        parse_check({"Name": "c", **fields})
    assert caught.value.message == f"Invalid check: {problem}"


def test_first_matching_check_type_wins() -> None:
    assert parse_check({"Name": "c", **ASKING["tcp"], **ASKING["script"], **ASKING["http"]}).type == "http"


@pytest.mark.parametrize("name", ["", "sctp"])
async def test_unknown_check_type_is_never_run(name: str) -> None:
    spec = CheckSpec("c", "c", name, args=("true",))
    probe = kinds.of(spec).probe
    assert probe is not None
    with pytest.raises(BadRequest, match=f"does not support checks of type '{name}'"):
        await probe(spec, ANYWHERE)


def test_a_catalog_registration_is_shown_as_the_first_kind_that_is_complete() -> None:
    shown = kinds.shown_as
    assert shown({"http": "x", "ttl": 1}) == "ttl"
    assert shown({"http": "x", "interval": "1s", "ttl": 1}) == "http"
    assert shown({"docker_container_id": "x", "interval": "1s"}) == ""
    assert shown({"docker_container_id": "x", "args": ["a"], "interval": "1s"}) == "docker"
    assert shown({"args": ["a"]}) == "script"


def test_only_types_that_run_programs_must_be_enabled() -> None:
    for name, fields in ASKING.items():
        spec = parse_check({"Name": "c", **fields})
        if name in ("script", "docker"):
            with pytest.raises(ScriptsDisabled):
                Scripts().allow(spec, from_file=False)
        else:
            Scripts().allow(spec, from_file=False)
