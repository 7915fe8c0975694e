"""`json_response` leaves large values to the driver, which encodes them as orjson would."""

import orjson
import pytest

from rostra.agent.http.large_json import encode_json
from rostra.agent.http.routing import json_response
from rostra.runtime.concurrency.slices import each_in_slices

ITEMS = [{"Number": number} for number in range(250)]


@pytest.mark.parametrize("value", [ITEMS, {str(one): one for one in ITEMS}, {"a": None, "b": {'"': ITEMS}}])
async def test_large_value_is_encoded_later(value):
    assert await encode_json(json_response(value).unencoded) == orjson.dumps(value)


async def test_generators_become_arrays():
    value = {"none": (one for one in ()), "all": each_in_slices(ITEMS)}
    assert await encode_json(json_response(value).unencoded) == orjson.dumps({"none": [], "all": ITEMS})


def test_small_value_is_encoded_at_once():
    assert json_response({"a": [1]}).body == b'{"a":[1]}'
