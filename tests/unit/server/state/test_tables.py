"""The declarations that a resource must make for a server to start."""

import pytest

from rostra.server.state.engine.resource import Resource, Table
from rostra.server.state.engine.rows import NodeRow
from rostra.server.state.tables import Tables


class Keyless(Resource):
    def declare(self) -> None:
        self.things: Table[str, NodeRow] = Table("things", NodeRow)


class Namesake(Resource):
    def declare(self) -> None:
        self.other_nodes: Table[str, int] = Table("nodes")


def test_table_without_a_key_function_is_refused() -> None:
    with pytest.raises(TypeError, match=r"table 'things': .* must say the key of a row"):
        type("State", (Tables, Keyless), {})()


def test_duplicate_table_name_is_refused() -> None:
    with pytest.raises(TypeError, match="two tables have the same name"):
        type("State", (Tables, Namesake), {})()


def test_every_resource_is_in_the_list() -> None:
    listed = set(Tables.__mro__)
    declared = {found for found in Resource.__subclasses__() if found.__module__.startswith("rostra.")}
    assert declared <= listed
