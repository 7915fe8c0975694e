"""A peer's arguments are validated before they are used."""

import math
from typing import Any

import pytest

from rostra.server.rpc.arguments import coordinate_in, origin_in
from rostra.wire.errors import BadRequest


@pytest.mark.parametrize(
    "origin", [("c", 1, 2), ("c", -1, -1), ("c", "1", 0), (None, 1, 1), ("c", 1 << 63, 0), ("", 1, 1), ("c" * 65, 1, 1)]
)
def test_malformed_write_origin_is_refused(origin: Any) -> None:
    assert origin_in(("c", 2, 1)) == ("c", 2, 1)
    with pytest.raises(BadRequest):
        origin_in(origin)


@pytest.mark.parametrize(
    "changed",
    [{"vec": (0.1,)}, {"vec": 8 * (math.inf,)}, {"vec": 8 * ("a",)}, {"height": math.nan}, {"error": ""}, {"node": 5}],
)
def test_invalid_coordinate_is_refused(changed: dict[str, Any]) -> None:
    given = {"node": "n1", "vec": 8 * (1,), "error": 1, "adjustment": 0, "height": 1e-5}
    assert coordinate_in(given) == ("n1", 8 * (1.0,), 1.0, 0.0, 1e-5)
    with pytest.raises(BadRequest, match="coordinate"):
        coordinate_in({**given, **changed})
