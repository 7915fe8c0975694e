"""Responses match the OpenAPI description, including the fields that it requires."""

import pytest
from jsonschema import Draft202012Validator

from tests.cluster.loop_work import reads
from tests.cluster.loop_work.site import running_site
from tests.replay.described import description

pytestmark = pytest.mark.slow


def schema_of(route):
    success = description()["paths"][route.path][route.method.lower()]["responses"]["200"]
    return success.get("content", {}).get("application/json", {}).get("schema")


async def test_every_read_matches_its_schema(tmp_path):
    examples = [read for read in reads.all_reads() if type(read) is reads.Read and read.status == 200]
    errors = set()
    checked = 0
    async with running_site(tmp_path / "site", 70) as site:
        for read in examples:
            matching = [route for route in reads.read_routes() if reads.is_example(read, route)]
            if schema := matching and schema_of(min(matching, key=lambda route: route.path.count("{"))):
                validator = Draft202012Validator(schema | {"components": description()["components"]})
                reply = await site.request(read.method, read.path, read.body)
                if reply.headers["Content-Type"] == "application/json":
                    checked += 1
                    errors |= {f"{read.name}: {error.message[-300:]}" for error in validator.iter_errors(reply.json)}

    assert not errors, "\n".join(sorted(errors))
    assert checked > 40
