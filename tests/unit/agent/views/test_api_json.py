"""Rows as plain objects, and the bytes that one place makes of them."""

import json

from rostra.agent.cluster.caching.row_set import RowSet
from rostra.agent.cluster.interface import Row
from rostra.agent.views.api_json import Shape, as_object, member, node_json
from rostra.server.state.engine.rows import NodeRow


def rows_of(**rows: Row) -> RowSet:
    found = RowSet()
    found.rows.update(rows)
    found.keys += sorted(rows)
    return found


async def body(rows: RowSet, shape: Shape) -> bytes:
    return (await rows.render(shape.all))[0].body


async def test_shape_objects_match_their_encoded_bytes() -> None:
    row = NodeRow("é", "", "10.0.0.1", "dc1", meta={"a": '"'}, create_index=2**63)
    shape = Shape(lambda key, row: node_json(row))
    assert json.loads(await body(rows_of(a=row), shape)) == [shape.show("a", row)]


async def test_two_shapes_of_the_same_rows_share_no_bytes() -> None:
    rows = rows_of(a=(1,), b=(2,))
    listed = Shape(lambda key, row: row[0])
    named = Shape(lambda key, row: row[0], dump=member, join=as_object)
    assert [await body(rows, shape) for shape in (listed, named, listed)] == [b"[1,2]", b'{"a":1,"b":2}', b"[1,2]"]


async def test_views_of_a_shape_are_told_apart_by_what_they_keep() -> None:
    rows = rows_of(a=(1,), b=(2,))
    shape = Shape(lambda key, row: row[0])
    bodies = [
        (await rows.render(shape.view(least, keep=lambda key, row, least=least: row[0] >= least)))[0].body  # type: ignore[misc]
        for least in (1, 2, 3)
    ]
    assert bodies == [b"[1,2]", b"[2]", b"[]"]
