"""The OpenAPI description is generated from the routes, and describes all of them."""

import json
import re

import pytest

from docs.generate.openapi import parameters
from docs.generate.openapi.document import generated
from docs.generate.openapi.handlers import HEADER, examine
from rostra.agent.api.openapi import FILE
from rostra.agent.api.routes import all_routes
from rostra.cli.main import main
from tests.replay.described import description, problems

SOURCE = "".join(
    file.read_text() for part in ("api", "http", "views") for file in (FILE.parents[1] / part).rglob("*.py")
)


def operation_of(route):
    return description()["paths"][route.path][route.method.lower()]


@pytest.mark.slow
def test_description_is_generated_from_the_routes():
    is_current = FILE.read_text() == generated()
    assert is_current, "run `make docs`"


def test_every_route_and_parameter_is_described():
    shared = description()["components"]["parameters"]
    for route in all_routes():
        operation = operation_of(route)
        listed = [shared[one["$ref"].rpartition("/")[2]] if "$ref" in one else one for one in operation["parameters"]]
        described = {one["name"] for one in listed if one["description"] and one["schema"]["type"]}
        assert operation["description"], route.path
        assert described >= {*route.query, *re.findall(r"\{(\w+)\}", route.path)}, route.path
    assert len({operation_of(route)["operationId"] for route in all_routes()}) == len(all_routes())


def test_every_body_that_a_handler_reads_is_described():
    readers = {"json_object", "load_json", "read_body"}
    reading = [route for route in all_routes() if route.method != "GET" and examine(route).names & readers]
    assert len(reading) > 40
    assert [route.path for route in reading if "requestBody" not in operation_of(route)] == []


def test_every_header_is_described():
    headers = {found[0] for found in re.finditer(f'(?<="){HEADER.pattern}(?=")', SOURCE)}
    assert headers - parameters.OTHER_REQUEST_HEADERS - set(parameters.HEADERS) == set()


def test_switch_that_ignores_its_value_cannot_be_false():
    """A client that sent `recurse=false` to delete one key would delete a tree."""
    only_tested = set(re.findall(r'query\.has\("([\w-]+)"', SOURCE)) - {"enable"}
    assert [name for name in only_tested if parameters.TYPES[name] == {"type": "boolean"}] == []


async def test_agent_and_cli_give_the_same_description(api, capsys):
    assert (await api.get("/v1/rostra/openapi.json")).json == description()
    assert main(["openapi"]) == 0
    assert json.loads(capsys.readouterr().out) == description()


@pytest.mark.parametrize(
    ("fact", "value", "is_wrong"),
    [
        ("field [].Service.Tags[]", "string", False),
        ("field [].Node.Meta.a.b", "string", False),
        ("field [].Service.Port", "string", True),
        ("field [].Service.Port", "present", True),
        ("field [].Service.Colour", "string", True),
        ("header x-consul-reason", "present", True),
        ("header content-type", "text/html", True),
        ("as anonymous", "418", True),
    ],
)
def test_replay_notices_a_response_that_differs_from_the_description(fact, value, is_wrong):
    facts = {"status": "200", "header content-type": "application/json", fact: value}
    assert any(problems(description()["paths"]["/v1/health/service/{service}"]["get"], facts)) == is_wrong
